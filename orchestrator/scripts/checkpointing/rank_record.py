"""Each rank's own file in a checkpoint. It holds a dict, so that no class of ours has to keep its name."""

from __future__ import annotations

import os
from io import BytesIO
from pathlib import Path
from typing import Any, NamedTuple

import torch

from ripieno.orchestrator.scripts.checkpointing.checkpoint_folder import Checkpoint

FORMAT_1_MODES = "training modes"


class EpochStart(NamedTuple):
    """The state from which a pass over the loader draws its order.

    Attributes:
        length: The loader's, or 0.
        samples: See `describe_samples`.
        libraries: As in `RankRecord`.
    """

    generators: dict[str, Any]
    samplers: dict[str, Any]
    length: int
    samples: dict[str, int]
    libraries: dict[tuple[str, ...], Any] | None = None


class RankRecord(NamedTuple):
    """A rank just before a step.

    Attributes:
        identity: What must be equal in a script that resumes, by its name in messages.
        first_loops, loops: See `describe_loops`; at the first step, if this rank took part in it, and now.
        numbers: See `list_next_numbers`.
        epoch: That of `BackupWorkers.epochs`.
        batches: Those of this rank's loader that the epoch has used.
        order: A digest of the epoch's order.
        weights: A checksum of this rank's trainable parameters. Before format 3, it was 0 for sharded ones.
        peers, own: The results of `Peers.describe` and `TrainingState.save`.
        is_declared: The loop is over `LoopState.epochs`. Format 1 ends before this field.
        values: The state of `DeclaredValues`.
        settings: See `RegisteredSettings.list_unchanged`.
        clocks: The `Clocks` of the save.
        modes: Whether each layer is in training mode.
        gradients: See `SummedGradients.file`.
        has_own_parameters: See `TrainingState`.
        draws, latest_batch: Those of a `StreamTrace`.
        workers: The fields of a `WorkerDraws`.
        evidence: The result of `StateAudit.collect_evidence`. Format 2 ends with this field.
        buffers: The file of `RankBuffers`, or "".
        libraries: The states of the `LibraryGenerators`, by their places.
    """

    identity: dict[str, Any]
    first_loops: dict[str, Any]
    loops: dict[str, Any]
    numbers: dict[str, int]
    epoch: int | None
    epoch_start: EpochStart
    batches: int
    order: int
    weights: int
    generators: dict[str, Any]
    variables: dict[str, Any]
    peers: Any
    own: Any
    checkpoint_dir: str
    is_declared: bool = False
    values: bytes = b""
    settings: dict[Any, Any] | None = None
    clocks: tuple[float, ...] = (-1e18, 0.0, 1.0)  # no number is a reading of these
    modes: bytes = b""
    gradients: str = ""
    has_own_parameters: bool = False
    draws: dict[int, Any] | None = None
    latest_batch: int | None = None
    workers: tuple[list[Any], int] | None = None
    evidence: bytes = b""
    buffers: str = ""
    libraries: dict[tuple[str, ...], Any] | None = None


def get_checkpoint_dir() -> str:
    """Return the script's own checkpoint folder. With a bucket, it changes at every start."""
    return os.environ.get("RIPIENO_CHECKPOINT_DIR", "")


def write_record(folder: Path, rank: int, record: RankRecord) -> None:
    with (folder / f"rank-{rank}.pt").open("wb") as file:
        torch.save(record._asdict() | {"epoch_start": record.epoch_start._asdict()}, file, pickle_protocol=4)


def read_record(checkpoint: Checkpoint, rank: int, device: torch.device) -> RankRecord:
    """Return a rank's record, or the first rank's if it was absent."""
    ranks = checkpoint.manifest.ranks
    file = checkpoint.path / f"rank-{rank if rank in ranks else ranks[0]}.pt"
    fields = load_on(file, device)
    for name in ("variables", "own"):
        fields[name] = relocate_paths(fields[name], fields["checkpoint_dir"])
    if FORMAT_1_MODES in fields["variables"]:
        fields["modes"] = fields["variables"].pop(FORMAT_1_MODES)[0]
    return RankRecord(**fields | {"epoch_start": EpochStart(**fields["epoch_start"])})


def load_on(file: Path | BytesIO, device: torch.device) -> Any:
    """Load a file of `torch.save`, with the tensors of any accelerator on this rank's."""
    places = {f"{kind}:{number}": str(device) for kind in ("cuda", device.type) for number in range(64)}
    return torch.load(file, map_location=places, weights_only=False)


def relocate_paths(value: Any, earlier: str) -> Any:
    """Point the paths into an earlier start's checkpoint folder, such as that of the best model, to the current one."""
    if type(value) is dict:
        return {relocate_paths(key, earlier): relocate_paths(item, earlier) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(relocate_paths(item, earlier) for item in value)
    if earlier and isinstance(value, str) and value.startswith(earlier):
        return get_checkpoint_dir() + value.removeprefix(earlier)
    return value
