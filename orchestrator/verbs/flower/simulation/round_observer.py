"""The rounds, global weights and metrics of a running ServerApp.

A ServerApp returns nothing, and its `Grid` sees neither the last aggregate nor the results of `evaluate_fn`. They are
therefore read with `sys.settrace` from the calls of the public methods of Flower's `Strategy` and `Server`. That covers
subclasses, wrappers and workflows, and replaces no object of Flower or of the project. A server with its own loop
is followed by its messages instead.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from numbers import Real
from types import FrameType
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, MessageType
from flwr.common import Parameters
from flwr.server import ClientManager, Server
from flwr.server.strategy import Strategy as LegacyStrategy
from flwr.serverapp.strategy import Result, Strategy

from ripieno.orchestrator.verbs.flower.simulation.reports import Report
from ripieno.orchestrator.verbs.flower.strategy import CLIENTS, SERVER, TRAIN
from ripieno.trainers.tasks.flower.npy_encoding import decode_npy

LOOPS = {"start": Strategy, "fit": Server}
ROUND_STARTS = ("configure_train", "configure_fit")
METRIC_PREFIXES = {"aggregate_train": TRAIN, "aggregate_fit": TRAIN, "aggregate_evaluate": CLIENTS, "evaluate": SERVER}
STEPS = (*ROUND_STARTS, "configure_evaluate", *METRIC_PREFIXES)
OBSERVED = frozenset((*LOOPS, *STEPS, "wait_for", "sample_nodes"))

NUMERIC_KINDS = "biuf"
MAX_METRICS = 200  # per round
MAX_WAIT_S = 600  # a server may wait this long for clients, and then go on without them


class RoundObserver:
    """Reports the state before the first round, after each round, and at the end.

    Args:
        send: Takes each report. The server waits until it returns.
        require_nodes: Takes the number of clients that the server is about to wait for.
    """

    def __init__(self, send: Callable[[Report], None], require_nodes: Callable[[int], None]) -> None:
        self._send = send
        self._require_nodes = require_nodes
        self._round = 0  # counts on through several strategies
        self._server_round = 0  # the present strategy's own count
        self._total_rounds = 0
        self._is_reported = False
        self._follows_messages = True  # until a strategy starts a round
        self._is_in_step = False  # the calls of a base class or a wrapped strategy are not results
        self._loop: FrameType | None = None
        self._strategies: dict[str, None] = {}
        self._weights: Any = None
        self._metrics: dict[str, float] = {}

    @contextmanager
    def observe(self) -> Iterator[None]:
        """Observe this thread within the block."""
        previous = sys.gettrace()
        trace_call = self._trace_call
        sys.settrace(trace_call)
        try:
            yield
            if sys.gettrace() is not trace_call:
                raise RuntimeError("the ServerApp calls sys.settrace, which hides its rounds. Remove its debugger")
        finally:
            sys.settrace(previous)
        if self._round:
            self._end_round()
        self._report(is_finished=True)

    def note_messages(self, messages: Sequence[Any]) -> None:
        """Take training messages as the start of a round, and arrays that all messages have as the global model."""
        if not self._follows_messages:
            return
        kinds = {message.metadata.message_type.partition(".")[0] for message in messages}
        is_broadcast = len(messages) > 1
        if is_broadcast and kinds in ({MessageType.TRAIN}, {MessageType.EVALUATE}):
            self._note_weights(_find_common_arrays(messages))
        if MessageType.TRAIN in kinds:
            if is_broadcast:
                self._begin_round(self._server_round + 1)
            self._weights = None  # unknown until the server sends the result

    def _begin_round(self, server_round: int) -> None:
        self._end_round()
        self._round += 1
        self._server_round = server_round
        self._is_reported = False

    def _trace_call(self, frame: FrameType, event: str, value: Any) -> Any:
        if (name := frame.f_code.co_name) not in OBSERVED:
            return None
        frame.f_trace_lines = False
        owner, *arguments = _list_arguments(frame) or [None]
        if name in LOOPS and isinstance(owner, LOOPS[name]) and not self._is_in_step:
            self._begin_loop(frame)
            return self._trace_loop
        if name in STEPS and isinstance(owner, Strategy | LegacyStrategy) and not self._is_in_step:
            self._begin_step(frame, owner, arguments)
            return self._trace_step
        given = frame.f_locals
        if name == "wait_for" and isinstance(owner, ClientManager):
            if given.get("timeout") is None or given["timeout"] > MAX_WAIT_S:
                self._require_nodes(given.get("num_clients", 0))
        elif name == "sample_nodes" and _is_in_flower(frame):
            self._require_nodes(max(given.get("min_available_nodes", 0), given.get("sample_size", 0)))
        return None

    def _begin_loop(self, frame: FrameType) -> None:
        self._loop = frame
        self._server_round = 0
        if isinstance(rounds := frame.f_locals.get("num_rounds"), int):
            self._total_rounds = self._round + rounds

    def _trace_loop(self, frame: FrameType, event: str, value: Any) -> Any:
        if event == "return" and value is not None:  # it is None after an exception
            owner = _list_arguments(frame)[0]
            self._note_weights(owner.parameters if isinstance(owner, Server) else getattr(value, "arrays", None))
            self._end_round()
            self._loop = None
        return self._trace_loop

    def _begin_step(self, frame: FrameType, strategy: object, arguments: list[Any]) -> None:
        name = frame.f_code.co_name
        self._is_in_step = True
        self._strategies[f"{type(strategy).__module__}.{type(strategy).__qualname__}"] = None
        number = next((argument for argument in arguments if isinstance(argument, int)), self._server_round + 1)
        if name in ROUND_STARTS:
            self._follows_messages = False
            if self._weights is None:
                self._note_weights(*arguments)
            if number != self._server_round or self._is_reported or not self._round:
                self._begin_round(number)
        elif not name.startswith("aggregate"):
            self._note_weights(*arguments)  # a custom server may have changed the strategy's aggregate
        elif isinstance(strategy, LegacyStrategy) and _is_in_flower(frame.f_back):  # a project's own order stays
            _sort_results(arguments)

    def _trace_step(self, frame: FrameType, event: str, value: Any) -> Any:
        if event == "return":
            self._is_in_step = False
            if prefix := METRIC_PREFIXES.get(frame.f_code.co_name):
                first, metrics = value[:2] if isinstance(value, tuple) and len(value) > 1 else (None, value)
                self._note_metrics(prefix, metrics)
                if prefix == TRAIN:
                    self._note_weights(first)
                else:
                    self._note_metrics(prefix, {"loss": first})
        return self._trace_step

    def _note_weights(self, *candidates: Any) -> None:
        for value in candidates:
            if (isinstance(value, Parameters) and value.tensors) or (isinstance(value, ArrayRecord) and value):
                self._weights = value
                return

    def _note_metrics(self, prefix: str, metrics: object) -> None:
        for name, value in metrics.items() if isinstance(metrics, Mapping) else ():
            number = value.item() if getattr(value, "shape", None) == () and hasattr(value, "item") else value
            if isinstance(number, Real) and len(self._metrics) < MAX_METRICS:
                self._metrics[prefix + str(name).removeprefix(prefix)] = float(number)

    def _end_round(self) -> None:
        if self._is_reported:
            return
        for value in self._loop.f_locals.values() if self._loop else ():
            if isinstance(value, Result):  # `start` collects the results of `evaluate_fn` in it
                self._note_metrics(SERVER, value.evaluate_metrics_serverapp.get(self._server_round))
        self._is_reported = True
        self._report(is_finished=False)

    def _report(self, *, is_finished: bool) -> None:
        arrays = _decode_weights(self._weights)
        strategies = ", ".join(self._strategies)
        self._send(Report(self._round, self._total_rounds, is_finished, arrays, self._metrics, strategies))
        self._metrics = {}


def _find_common_arrays(messages: Sequence[Any]) -> Any:
    """Return the one `ArrayRecord` that each message has, if they are all equal."""
    first, *others = ([*message.content.array_records.values()] for message in messages)
    return first[0] if len(first) == 1 and all(records == first for records in others) else None


def _is_in_flower(frame: FrameType | None) -> bool:
    return frame is not None and frame.f_globals.get("__name__", "").startswith("flwr.")


def _list_arguments(frame: FrameType) -> list[Any]:
    """Return the values of a call's arguments, whatever a subclass has named them."""
    names, rest, keywords, values = inspect.getargvalues(frame)
    return [*map(values.get, names), *values.get(rest or "", ()), *values.get(keywords or "", {}).values()]


def _sort_results(arguments: list[Any]) -> None:
    """Order the clients' results by node. Flower's `Server` takes them from a set, so its sums are not repeatable."""
    results: list[Any] = next((argument for argument in arguments if isinstance(argument, list)), [])
    results.sort(key=lambda result: getattr(result[0], "node_id", 0))


def _decode_weights(weights: Any) -> dict[str, Any]:
    if isinstance(weights, Parameters):
        return {str(number): _decode_array(data) for number, data in enumerate(weights.tensors)}
    return {name: _decode_named(array) for name, array in (weights or {}).items()}


def _decode_named(array: Any) -> Any:
    """Decode an `Array`, whose data may also be its bare elements."""
    with suppress(TypeError, ValueError):
        if np.dtype(array.dtype).kind in NUMERIC_KINDS:
            return np.frombuffer(array.data, array.dtype).reshape(array.shape).copy()
    return _decode_array(array.data)


def _decode_array(data: bytes) -> Any:
    """Return a numeric array, or else the bytes themselves, such as those of a tree model."""
    with suppress(ValueError, EOFError, OSError):
        array = decode_npy(data)
        if array.dtype.kind in NUMERIC_KINDS:
            return array
    return np.frombuffer(data, np.uint8).copy()
