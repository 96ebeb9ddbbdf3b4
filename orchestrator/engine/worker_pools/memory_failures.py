"""The consequences for a run when a node ends one of its workers for lack of memory."""

from __future__ import annotations

from collections.abc import Sequence

from ripieno.cluster.launchers import Member
from ripieno.cluster.node_memory.kill_reasons import KILLED_BY_RAY, OUT_OF_MEMORY
from ripieno.orchestrator.engine.core.messages import Assignment, Cause, Failure
from ripieno.orchestrator.engine.core.objective_function_trial_requests import RUN_TRIAL


class MemoryFailures:
    """Fails the run, or only the worker's work.

    Attributes:
        ends_run: False if the strategy judges the failed work, as for a trial or a command.
        run_failure: The reason for which the run must fail, or "".
    """

    def __init__(self) -> None:
        self.ends_run = False
        self.run_failure = ""

    def note_exit(self, member: Member | None, reason: str) -> bool:
        """Return whether this exit ends the run. Any thread may call it."""
        if member is None or not reason.startswith(OUT_OF_MEMORY) or not (self.ends_run or member.is_aggregator):
            return False
        self.run_failure = self.run_failure or f"{member.name} {reason}"
        return True


def explain_loss(failure: Failure, worker: str, reason: str, lost: Sequence[Assignment]) -> Failure:
    """Return the failure of a lost worker's work, given the reason for the worker's exit."""
    if reason == KILLED_BY_RAY:
        return failure._replace(message=f"{worker} {reason}")
    if not reason.startswith(OUT_OF_MEMORY):
        return failure
    is_objective = any(item.work.kind == RUN_TRIAL for item in lost)  # its search takes other causes for losses
    return Failure(Cause.USER_ERROR if is_objective else Cause.OUT_OF_MEMORY, f"{worker} {reason}")
