"""The inputs of a run that continues another."""

from __future__ import annotations

from collections.abc import Mapping

import torch

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.journal.snapshots import from_json
from ripieno.orchestrator.runtime.models.final_checkpoint import FinalCheckpoint
from ripieno.orchestrator.train.strategy import SyncTrainingSettings
from ripieno.orchestrator.train.strategy.continued_run_state import export_state
from ripieno.orchestrator.train.strategy.training_state import State
from ripieno.trainers import Tensors
from ripieno.trainers.operations.all_reduce_replica import join_names
from ripieno.trainers.weights.worker_local_tensor_placeholder import is_remote_ref


def warn_about_difference(run: str, kind: Warn, message: str) -> None:
    """Log a way in which continuing `run` differs from one uninterrupted run."""
    kind.emit("continues_differently", run=run, message=message)


def pack_final_state(
    checkpoint: FinalCheckpoint, before: SyncTrainingSettings, now: SyncTrainingSettings
) -> Mapping[str, Tensors]:
    """Return the inputs of "init", and log each way in which the run will differ from an uninterrupted one.

    Raises:
        SourceMissing: A value that the finished run stored has been deleted.
    """
    numbers, refs, warnings = export_state(from_json(checkpoint.state, State()), before, now)
    values = {}
    for name, ref in refs.items():
        if is_remote_ref(value := checkpoint.read(ref)):
            warnings.append(
                (
                    Warn.RECOVERED,
                    f"the earlier run did not save the error feedback of {name.partition('.')[2]} (the part of its "
                    "gradients that compression had not yet sent), so this run continues without that part",
                )
            )
        else:
            values[name] = value
    for kind, message in warnings:
        warn_about_difference(checkpoint.run, kind, message)
    progress = {name: torch.tensor(number, dtype=torch.float64) for name, number in numbers.items()}
    progress |= checkpoint.origin.to_tensors()
    return {"weights": checkpoint.weights, "optimizer": checkpoint.optimizer, "progress": progress | join_names(values)}
