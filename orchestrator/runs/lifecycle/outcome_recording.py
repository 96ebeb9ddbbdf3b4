"""The engine's side of the outcome log: it brings the log up to the core's state, and keeps it there."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress

from ripieno.orchestrator.engine.core import Core
from ripieno.orchestrator.engine.core.messages import NO_ACTIONS, Actions, EventBatch
from ripieno.orchestrator.engine.outcomes.outcome_log import OutcomeLogWriter
from ripieno.orchestrator.engine.outcomes.outcome_reading import find_last_number
from ripieno.orchestrator.engine.outcomes.outcome_records import HandledBatch
from ripieno.orchestrator.errors import DecisionMismatch, JournalDamaged
from ripieno.orchestrator.federate.client_outcomes import add_clients
from ripieno.orchestrator.records.stored_snapshots import read_points
from ripieno.orchestrator.runs.lifecycle.run_storage_handles import OpenRun
from ripieno.orchestrator.runs.replay.journal_replay import can_replay, restore
from ripieno.orchestrator.runs.state_machine_factory import build_core


class OutcomeRecorder:
    """An observer that appends each event batch of `core` to the log, from the one after number `after`."""

    def __init__(self, log: OutcomeLogWriter, core: Core, after: int, *, has_clients: bool) -> None:
        self.log, self._core, self._after, self._has_clients = log, core, after, has_clients

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        number = self._core.state.batches_handled + (actions is NO_ACTIONS)
        if number > self._after:
            self.log.append(HandledBatch(number, batch, add_clients(actions) if self._has_clients else actions))

    def sync(self) -> None:
        self.log.sync()


@contextmanager
def record_outcomes(run: OpenRun, core: Core) -> Iterator[OutcomeRecorder]:
    """Continue the log at the core's state. Later outcomes are superseded, and missing ones come from the journal."""
    handled, has_clients = core.state.batches_handled, run.spec.verb == "federate"
    logged = min(find_last_number(run.files.outcomes), handled)
    log = OutcomeLogWriter(run.files.outcomes, logged, run.journal.fence)
    try:
        if logged < handled:
            _catch_up(run, log, logged, has_clients=has_clients)
            log.skip_to(handled)
        yield OutcomeRecorder(log, core, handled, has_clients=has_clients)
    except BaseException:
        with suppress(OSError):  # the first error counts, and the open part stays readable
            log.close()
        raise
    log.close()


def _catch_up(run: OpenRun, log: OutcomeLogWriter, logged: int, *, has_clients: bool) -> None:
    """Replay the event batches that a killed engine had journaled but not logged. Readers name any remaining gap."""
    point = next(point for point in read_points(run.recorded) if point.batches <= logged)
    core = build_core(run.spec)
    if can_replay(point):
        with suppress(JournalDamaged, DecisionMismatch):
            recorder = OutcomeRecorder(log, core, logged, has_clients=has_clients)
            restore(core, run.journal.records(point.since), point, run.started.code, [recorder])
