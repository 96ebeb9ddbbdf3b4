"""The operations of secure aggregation, in protocol order. The server learns only the sum of the updates.

Each site has one `Party` per round. The params list the sites in the same order for everyone.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

import msgspec
import torch
from torch import Tensor

from ripieno.trainers.errors import ClientTooSmall, SecureSumRefused
from ripieno.trainers.operations.federate.local_client_training import get_update_schema, run_local_update
from ripieno.trainers.operations.federate.own_client_training import run_own_update, with_own_training
from ripieno.trainers.operations.operation_interface import Json, Outputs, ResultSchema
from ripieno.trainers.secure_aggregation import Party, unmask_sum
from ripieno.trainers.secure_aggregation.masking_protocol import ENCRYPTED_SHARES_BYTES, SECRET_BYTES
from ripieno.trainers.secure_aggregation.shamir_secret_sharing import SHARE_BYTES
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import select_mutable

SCALE = 2.0**24
"""Fixed-point scale: a value is sent as the integer nearest to the value times this."""

NUMBERS, BYTES = "numbers", "bytes"
"""Tensor keys for masked values and for raw bytes."""


class SecureParams(msgspec.Struct, frozen=True):
    """Parameters of a site's secure aggregation steps.

    Attributes:
        client: This site's name.
        sites: All sites that sent keys.
        threshold: The number of shares that reconstruct a secret; more than half of the sites.
        there: The sites that completed the previous step; in the last step, those in the sum.
    """

    client: str = ""
    sites: tuple[str, ...] = ()
    threshold: int = 0
    there: tuple[str, ...] = ()


def generate_keys(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Start a new round, and output this site's public "keys", uint8 [64]."""
    client = msgspec.convert(params, SecureParams).client
    party = context.parties[client] = Party(client)
    return {"keys": _as_tensor([party.keys])}, {}


def share_secrets(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Output "sealed": encrypted shares of this site's secrets, uint8 [sites, ENCRYPTED_SHARES_BYTES], with zeros for
    itself.

    The inputs are "keys.<number>" of all `sites`. Raises SecureSumRefused.
    """
    request = msgspec.convert(params, SecureParams)
    keys = _read_site_bytes(inputs, "keys", request.sites)
    sealed = _get_party(request, context).share_secrets(keys, request.threshold)
    return {"sealed": _as_tensor([sealed.get(site, bytes(ENCRYPTED_SHARES_BYTES)) for site in request.sites])}, {}


def run_masked_update(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Run `run_local_update`, and output "masked": the update times the client's weight and SCALE, plus masks.

    The output is int64 [D]. The extra inputs are "sealed.<number>" of the sites in `there`. The metrics omit
    update_norm. A repeated request gets the same update: a site cannot train the same way twice, and a round's masks
    may hide only one.

    Raises:
        SecureSumRefused, and the errors of `run_local_update`.
    """
    request = msgspec.convert(params, SecureParams)
    party = _get_party(request, context)
    train = partial(_train_and_quantize, inputs["weights"], params, context)
    quantized, metrics = context.unmasked_update.get(party.keys, train)
    if float(quantized.abs().max()) * len(request.sites) >= 2.0**62:
        raise ClientTooSmall(
            request.client,
            "the site's update has values so large that the 64-bit sum of secure aggregation could overflow. Check "
            "whether its training diverged",
        )
    index = request.sites.index(request.client)
    sealed = {
        site: bytes(inputs[f"sealed.{request.sites.index(site)}"][BYTES][index].numpy())
        for site in request.there
        if site != request.client
    }
    masked = party.mask(quantized.long(), sealed)
    return {"masked": {NUMBERS: masked}}, {name: value for name, value in metrics.items() if name != "update_norm"}


def reveal_shares(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Output "opened": one share per site, uint8 [sites, SHARE_BYTES], with zeros for sites that sent none.

    Raises:
        SecureSumRefused: The shares would reveal more than the sum over `present`.
    """
    request = msgspec.convert(params, SecureParams)
    party, present = _get_party(request, context), frozenset(request.there)
    opened = party.reveal_shares(present, party.known_sites - present)
    return {"opened": _as_tensor([opened.get(site, bytes(SHARE_BYTES)) for site in request.sites])}, {}


class SecureSumParams(msgspec.Struct, frozen=True):
    """Parameters of the server's unmasking step.

    Attributes:
        sites: All sites that sent keys.
        there: The sites in the sum, with their weights.
        gone: The sites that dropped out after sending shares.
        opened: The sites that revealed shares.
    """

    sites: tuple[str, ...]
    there: dict[str, float]
    gone: tuple[str, ...]
    opened: tuple[str, ...]


def compute_secure_sum(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Unmask the sum, and output the weighted mean of the clients' weights as a single "update".

    The inputs are "weights" and, by site number, "keys.<n>", "masked.<n>" and "opened.<n>".
    """
    request = msgspec.convert(params, SecureSumParams)
    number = {site: index for index, site in enumerate(request.sites)}
    opened = {
        site: dict(zip(request.sites, _to_byte_rows(inputs[f"opened.{number[site]}"]), strict=True))
        for site in request.opened
    }
    masked = {site: inputs[f"masked.{number[site]}"][NUMBERS] for site in request.there}
    total = unmask_sum(masked, _read_site_bytes(inputs, "keys", request.sites), request.gone, opened)
    delta = total.double() / (SCALE * sum(request.there.values()))
    before = select_mutable(inputs["weights"])
    deltas = delta.split([tensor.numel() for tensor in before.values()])
    return {
        "update": {
            name: (tensor.double() + part.view(tensor.shape)).to(tensor.dtype)
            for (name, tensor), part in zip(before.items(), deltas, strict=True)
        }
    }, {}


def _train_and_quantize(
    weights: Tensors, params: Mapping[str, Json], context: Context
) -> tuple[Tensor, Mapping[str, float]]:
    train = with_own_training(run_local_update, run_own_update)
    outputs, metrics = train({"weights": weights}, params, context)
    return _quantize_update(outputs["update"], weights, metrics["weight"]), metrics


def _quantize_update(update: Tensors, weights: Tensors, weight: float) -> Tensor:
    """Return the weighted update of parameters and buffers in fixed point, as rounded float64 [D]."""
    deltas = [(update[name].double() - tensor.double()).reshape(-1) for name, tensor in select_mutable(weights).items()]
    return torch.cat(deltas).mul_(weight * SCALE).round_()


def _get_party(request: SecureParams, context: Context) -> Party:
    """Return the site's protocol state. Raises SecureSumRefused if this process has none."""
    if request.client not in context.parties:
        raise SecureSumRefused(
            request.client, "the site restarted during this round and lost its keys for secure aggregation"
        )
    return context.parties[request.client]


def _as_tensor(rows: Sequence[bytes]) -> Tensors:
    return {BYTES: torch.frombuffer(bytearray(b"".join(rows)), dtype=torch.uint8).view(len(rows), -1)}


def _to_byte_rows(value: Tensors) -> Sequence[bytes]:
    return [bytes(row.numpy()) for row in value[BYTES]]


def _read_site_bytes(inputs: Mapping[str, Tensors], prefix: str, sites: Sequence[str]) -> Mapping[str, bytes]:
    return {site: _to_byte_rows(inputs[f"{prefix}.{number}"])[0] for number, site in enumerate(sites)}


def _describe_bytes(rows: int, size: int) -> Tensors:
    return {BYTES: torch.empty(rows, size, dtype=torch.uint8, device="meta")}


def _describe_masked(weights: Tensors) -> Tensors:
    size = sum(tensor.numel() for tensor in select_mutable(weights).values())
    return {NUMBERS: torch.empty(size, dtype=torch.int64, device="meta")}


def _count_sites(params: Mapping[str, Json]) -> int:
    return len(msgspec.convert(params, SecureParams).sites)


RESULT_SCHEMAS = {
    "secure_keys": lambda params: ResultSchema({"keys": lambda _: _describe_bytes(1, 2 * SECRET_BYTES)}, frozenset()),
    "secure_shares": lambda params: ResultSchema(
        {"sealed": lambda _: _describe_bytes(_count_sites(params), ENCRYPTED_SHARES_BYTES)}, frozenset()
    ),
    "secure_update": lambda params: ResultSchema(
        {"masked": _describe_masked},
        get_update_schema(params).metrics - {"update_norm"},
        get_update_schema(params).optional_metrics,
    ),
    "secure_opening": lambda params: ResultSchema(
        {"opened": lambda _: _describe_bytes(_count_sites(params), SHARE_BYTES)}, frozenset()
    ),
}
"""The result schema of each operation, as a function of its params."""
