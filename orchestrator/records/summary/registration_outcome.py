"""The outcome of a run that was asked to register its model. The run has failed until the model is registered."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from ripieno.orchestrator.engine.storage.run_lookup import format_sync_command
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome

NOT_REGISTERED = "the model is saved but not registered"
"""The start of the failure's reason."""


def apply_registration(outcome: Outcome, unregistered: Sequence[str], cause: str = "") -> Outcome:
    """Return the outcome as failed if these names are still to be registered, else as done.

    A run that has not finished training keeps its outcome.
    """
    if not outcome.is_trained or not (unregistered or outcome.unregistered):
        return outcome
    if not unregistered:
        return replace(outcome, outcome="done", reason="", unregistered=())
    reason = (
        f"{NOT_REGISTERED} as {', '.join(unregistered)}. After fixing the cause, register it with: "
        f"{format_sync_command(outcome.folder)}\n{cause}"
    )
    return replace(outcome, outcome="failed", reason=reason.rstrip(), unregistered=tuple(unregistered))


def apply_stage_registrations(chain: Outcome, stages: Sequence[Outcome]) -> Outcome:
    """Apply the registrations of a chain's stages to the chain."""
    causes = dict.fromkeys(stage.reason.partition("\n")[2] for stage in stages if stage.unregistered)
    return apply_registration(chain, [name for stage in stages for name in stage.unregistered], "\n".join(causes))
