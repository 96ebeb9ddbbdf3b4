"""The call of a `ClientApp`, the messages that Flower's FedAvg sends to it, and the reading of its replies."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any

import msgspec
import torch
from flwr.app import (
    DEFAULT_TTL,
    Array,
    ArrayRecord,
    ConfigRecord,
    Context,
    Message,
    MessageType,
    Metadata,
    MetricRecord,
    RecordDict,
)
from flwr.clientapp import ClientApp
from flwr.common import Code, EvaluateIns, FitIns, GetParametersIns, MessageTypeLegacy, Parameters
from flwr.compat.common import recorddict_compat
from torch import Tensor

from ripieno.trainers.errors import ClientCannotEvaluate, ClientResultInvalid
from ripieno.trainers.tasks.flower.npy_encoding import decode_npy, encode_npy
from ripieno.trainers.tensors.safetensors_encoding import wrap_bytes

EXAMPLES = "num-examples"
NPY = "numpy.ndarray"  # Flower's name for that format
RECORD_TYPES = {"arrays": ArrayRecord, "config": ConfigRecord, "metrics": MetricRecord}


def build_node_config(index: int, population: int) -> dict[str, Any]:
    """Return the node config of a simulated client."""
    return {"partition-id": index, "num-partitions": population}


def call_client_app(
    app: Any, message: Any, node_config: Mapping[str, Any], run_config: Mapping[str, Any], state: bytes
) -> tuple[Any, bytes]:
    """Return a client's reply and its new encoded state. Raises ClientResultInvalid, and the errors of the app."""
    metadata = message.metadata
    context = Context(metadata.run_id, metadata.dst_node_id, dict(node_config), decode_state(state), dict(run_config))
    reply = app(message, context)
    if not isinstance(reply, Message):
        raise ClientResultInvalid(f"{type(reply).__name__} instead of a Message")
    return reply, encode_state(context.state)


class FlowerNode:
    """One client of an app, during one call.

    Args:
        app: A `ClientApp` or a `client_fn`.
        index: The client's number, from 0.
        state: A result of `export_state`, or None.
    """

    def __init__(
        self, app: Any, index: int, node_config: Mapping[str, Any], run_config: Mapping[str, Any], state: Tensor | None
    ) -> None:
        self._app = app if isinstance(app, ClientApp) else ClientApp(client_fn=app)
        self._index = index
        self._node_config = node_config
        self._run_config = run_config
        self._state = b"" if state is None else state.numpy(force=True).tobytes()

    @property
    def has_client_fn(self) -> bool:
        """False if the app uses the Message API."""
        try:
            self._app.train()  # an app with a client_fn refuses to make this decorator
        except ValueError:
            return True
        return False

    def get_parameters(self) -> dict[str, Tensor]:
        """Return the arrays of a client from `client_fn`; none if it has no `get_parameters`."""
        request = recorddict_compat.getparametersins_to_recorddict(GetParametersIns({}))
        reply = self._send(MessageTypeLegacy.GET_PARAMETERS, request, 0)
        return convert_arrays(recorddict_compat.recorddict_to_getparametersres(reply, False).parameters)

    def fit(
        self, weights: Mapping[str, Tensor], config: Mapping[str, Any], round_: int
    ) -> tuple[Mapping[str, Tensor], Any, Mapping[str, Any]]:
        """Return the trained weights, the number of examples and the metrics. Raises ClientResultInvalid."""
        if not self.has_client_fn:
            reply = self._send(MessageType.TRAIN, _build_content(weights, config, round_), round_)
            return convert_arrays(_get_only(reply.array_records, "ArrayRecord")), *_read_metrics(reply)
        request = recorddict_compat.fitins_to_recorddict(FitIns(_to_parameters(weights), dict(config)), False)
        result = recorddict_compat.recorddict_to_fitres(self._send(MessageType.TRAIN, request, round_), False)
        _require_success(result.status)
        arrays = convert_arrays(result.parameters)
        if len(arrays) != len(weights):
            raise ClientResultInvalid(f"{len(arrays)} arrays, but the initial parameters have {len(weights)}")
        return dict(zip(weights, arrays.values(), strict=True)), result.num_examples, result.metrics

    def evaluate(
        self, weights: Mapping[str, Tensor], config: Mapping[str, Any], round_: int
    ) -> tuple[Any, Mapping[str, Any]]:
        """Return the number of examples and the metrics. Raises ClientResultInvalid, ClientCannotEvaluate."""
        if not self.has_client_fn:
            try:
                return _read_metrics(self._send(MessageType.EVALUATE, _build_content(weights, config, round_), round_))
            except ValueError as error:
                if str(error).startswith("No evaluate function registered"):
                    raise ClientCannotEvaluate from None
                raise
        request = recorddict_compat.evaluateins_to_recorddict(EvaluateIns(_to_parameters(weights), dict(config)), False)
        result = recorddict_compat.recorddict_to_evaluateres(self._send(MessageType.EVALUATE, request, round_))
        if result.status.code == Code.EVALUATE_NOT_IMPLEMENTED:
            raise ClientCannotEvaluate
        _require_success(result.status)
        return result.num_examples, {**result.metrics, "loss": result.loss}

    def export_state(self) -> Tensor | None:
        """Return `Context.state` as bytes, or None if it is empty."""
        return wrap_bytes(self._state) if self._state else None

    def _send(self, kind: str, content: Any, round_: int) -> Any:
        metadata = Metadata(1, "", 0, self._index, "", str(round_), time.time(), DEFAULT_TTL, kind)
        message = Message(content=content, metadata=metadata)
        reply, self._state = call_client_app(self._app, message, self._node_config, self._run_config, self._state)
        if reply.has_error():
            raise ClientResultInvalid(f"the error {reply.error.reason!r}")
        return reply.content


def convert_arrays(given: Any) -> dict[str, Tensor]:
    """Copy `Parameters`, an `ArrayRecord`, a state dict or a list of arrays. Unnamed arrays are numbered from 0."""
    if isinstance(given, Parameters):
        return {str(number): torch.from_numpy(decode_npy(data)) for number, data in enumerate(given.tensors)}
    pairs = given.items() if isinstance(given, Mapping) else enumerate(given)
    return {str(name): _to_tensor(array) for name, array in pairs}


def _to_tensor(array: Any) -> Tensor:
    if isinstance(array, Array):
        return torch.from_numpy(decode_npy(array.data) if array.stype == NPY else array.numpy())
    return torch.as_tensor(array).detach().clone()


def _to_array(tensor: Tensor) -> Any:
    values = tensor.numpy(force=True)
    return Array(values.dtype.name, values.shape, NPY, encode_npy(values))


def _to_parameters(weights: Mapping[str, Tensor]) -> Any:
    return Parameters([encode_npy(tensor.numpy(force=True)) for tensor in weights.values()], NPY)


def _build_content(weights: Mapping[str, Tensor], config: Mapping[str, Any], round_: int) -> Any:
    arrays = ArrayRecord({name: _to_array(tensor) for name, tensor in weights.items()})
    return RecordDict({"arrays": arrays, "config": ConfigRecord({**config, "server-round": round_})})


def _read_metrics(reply: Any) -> tuple[Any, Mapping[str, Any]]:
    metrics = dict(_get_only(reply.metric_records, "MetricRecord"))
    if EXAMPLES not in metrics:
        raise ClientResultInvalid(f"a MetricRecord without {EXAMPLES!r}")
    return metrics.pop(EXAMPLES), metrics


def _get_only(records: Mapping[str, Any], kind: str) -> Any:
    if len(records) != 1:
        raise ClientResultInvalid(f"{len(records)} records of type {kind}, but its reply must have exactly one")
    return next(iter(records.values()))


def _require_success(status: Any) -> None:
    if status.code != Code.OK:
        raise ClientResultInvalid(f"the status {status.code.name}: {status.message}")


def _encode_record(record: Any) -> tuple[str, Mapping[str, Any]]:
    kind = next(kind for kind, type_ in RECORD_TYPES.items() if isinstance(record, type_))
    if kind == "arrays":
        return kind, {name: (array.dtype, array.shape, array.stype, array.data) for name, array in record.items()}
    return kind, dict(record)


def encode_state(state: Any) -> bytes:
    """Serialize a `Context.state`. An empty one has no bytes."""
    records = [(name, *_encode_record(record)) for name, record in state.items()]
    return msgspec.msgpack.encode(records, enc_hook=lambda scalar: scalar.item()) if records else b""  # NumPy's scalars


def decode_state(encoded: bytes) -> Any:
    """Rebuild the argument of `encode_state`."""
    state = RecordDict()
    for name, kind, values in msgspec.msgpack.decode(encoded) if encoded else ():
        if kind == "arrays":
            values = {key: Array(dtype, tuple(shape), *rest) for key, (dtype, shape, *rest) in values.items()}
        state[name] = RECORD_TYPES[kind](values)
    return state
