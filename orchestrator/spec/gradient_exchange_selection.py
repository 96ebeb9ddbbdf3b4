"""Choice of the gradient exchange for a training spec."""

from __future__ import annotations

from typing import Literal, NamedTuple

from ripieno.orchestrator.spec.top_level_schema import Spec
from ripieno.orchestrator.spec.validation_errors import Keys, format_keys

IN_PLACE_PARAMETERS = 4_000_000
"""From this size, `auto` saves a single CPU worker the copies of the central exchange. Below it, they cost little."""


class Choice(NamedTuple):
    """An exchange and the reason for it. `path` is "auto" if it depends on the workers' hosts or the model's size."""

    path: Literal["auto", "collective", "central"]
    why: str


def find_central_option(spec: Spec) -> tuple[Keys, str] | None:
    """Return the first option that needs the central exchange, and the reason; None if there is none."""
    train, gpu = spec.train, spec.resources.per_worker.gpu
    assert train is not None
    if train.compression is not None:
        return ("train", "compression"), "an all-reduce cannot sum compressed gradients"
    if train.overlap:
        return (
            "train",
            "overlap",
        ), "with train.overlap, one central process applies the updates, so no all-reduce is used"
    if gpu % 1 and train.max_worker_count > 1 and train.trainer is not None:
        return ("resources", "per_worker", "gpu"), "NCCL cannot connect sharded workers that share a GPU"
    return None


def find_collective_option(spec: Spec) -> Keys | None:
    """Return the option, if any, that a fixed global batch supports only in the collective exchange."""
    train = spec.train
    assert train is not None
    if train.balance:
        return "train", "balance"
    if train.replaces_stalled:
        return "train", "quorum"
    return ("loader", "num_workers") if train.fixed_gradients and spec.compute.loader.depth else None


def has_single_worker(spec: Spec) -> bool:
    """Return True if one process does all of a run's training, and may therefore step its weights in place."""
    train = spec.train
    if train is None or train.max_worker_count > 1 or train.trainer is not None:
        return False
    return choose_exchange(spec).path != "central"


def choose_exchange(spec: Spec) -> Choice:
    """Return the exchange of a spec with a `train` section."""
    assert spec.train is not None
    if spec.train.exchange != "auto":
        return Choice(spec.train.exchange, "set by train.exchange")
    if option := find_central_option(spec.as_started):
        return Choice("central", f"{format_keys(option[0])} needs it")
    if spec.train.exchange_dtype != "int32":
        return Choice("collective", "train.exchange_dtype is set, and that setting needs an all-reduce")
    if keys := find_collective_option(spec):
        return Choice("collective", f"with a fixed global batch, {format_keys(keys)} needs it")
    if spec.started_on_gpus:
        return Choice("collective", "the workers have GPUs")
    if spec.train.max_worker_count == 1 and spec.train.trainer is None:
        return Choice(
            "auto",
            f"optimizer steps run on the worker if the model has at least {IN_PLACE_PARAMETERS:,} parameters or the "
            "worker is on a remote host, and in a central process otherwise",
        )
    return Choice(
        "auto",
        "gradients are averaged by all-reduce if any worker is on a remote host, and in one central process otherwise",
    )
