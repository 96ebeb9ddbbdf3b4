"""Each rank's own file in a checkpoint. It holds a dict, so that no class of ours has to keep its name."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any, NamedTuple

import torch

from ripieno.orchestrator.scripts.checkpointing.checkpoint_folder import Checkpoint


class EpochStart(NamedTuple):
    """The state from which a pass over the loader draws its order.

    Attributes:
        length: The loader's, or 0.
        samples: See `describe_samples`.
    """

    generators: dict[str, Any]
    samplers: dict[str, Any]
    length: int
    samples: dict[str, int]


class RankRecord(NamedTuple):
    """A rank just before a step.

    Attributes:
        identity: What must be equal in a script that resumes, by its name in messages.
        first_loops, loops: See `describe_loops`; at the first step, if this rank took part in it, and now.
        numbers: See `list_next_numbers`.
        epoch: That of `BackupWorkers.epochs`.
        batches: Those of this rank's loader that the epoch has used.
        order: A digest of the epoch's order.
        weights: A checksum of this rank's trainable parameters.
        peers, own: The results of `Peers.describe` and `TrainingState.save`.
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
    places = {f"{kind}:{number}": str(device) for kind in ("cuda", device.type) for number in range(64)}
    fields = torch.load(file, map_location=places, weights_only=False)
    for name in ("variables", "own"):
        fields[name] = relocate_paths(fields[name], fields["checkpoint_dir"])
    return RankRecord(**fields | {"epoch_start": EpochStart(**fields["epoch_start"])})


def relocate_paths(value: Any, earlier: str) -> Any:
    """Point the paths into an earlier start's checkpoint folder, such as that of the best model, to the current one."""
    if type(value) is dict:
        return {relocate_paths(key, earlier): relocate_paths(item, earlier) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(relocate_paths(item, earlier) for item in value)
    if earlier and isinstance(value, str) and value.startswith(earlier):
        return get_checkpoint_dir() + value.removeprefix(earlier)
    return value
