"""The record of which launched workers have connected, and of the nodes on which they have not."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from ripieno._shared.warning_kinds import Warn
from ripieno.cluster.launchers import Launcher
from ripieno.cluster.launchers.node_grant import START, PendingStarts
from ripieno.orchestrator.engine.worker_pools.gpu_retirement import Attempt, GpuRetirement

MAX_NAMED = 3


class WorkerStarts:
    """Follows the starts of a pool's workers. Their nodes are known only if a controller has granted them."""

    def __init__(self, launcher: Launcher | None, gpus: GpuRetirement) -> None:
        self._pending: PendingStarts = getattr(launcher, "pending_starts", None) or PendingStarts()
        self._gpus = gpus
        self._joined = set[str]()
        self._exits: dict[str, str] = {}  # by worker: how its latest process ended
        self._proven_nodes = set[str]()  # whose success the controller has been told

    def note_join(self, worker: str) -> None:
        self._joined.add(worker)
        self._exits.pop(worker, None)
        for node_id in set(self._pending.remove(worker)) - self._proven_nodes:
            self._proven_nodes.add(node_id)
            self._gpus.attempts.append(Attempt("success", START, node_id, "", ""))

    def note_work(self) -> None:
        self._pending.may_move = True

    def note_exit(self, worker: str, reason: str) -> None:
        self._exits[worker] = reason

    def note_timeout(self, worker: str, node_ids: Iterable[str], waited_s: float) -> None:
        """Blame the nodes of a worker that the launcher moves because it has not started."""
        reason = self.describe_timeout([worker], waited_s)
        Warn.WAITING.emit("workers_not_started", reason=reason)
        self._proven_nodes = set()
        self._gpus.attempts.extend([Attempt(START, START, node_id, "", reason) for node_id in node_ids])

    def list_unstarted(self) -> list[str]:
        """Return the workers that have not connected from their present place."""
        return [name for name in self._gpus.members if name not in self._joined or name in self._pending]

    def list_stalled_nodes(self, waited_s: float) -> list[str]:
        """Return the IDs of the nodes on which a worker has been starting for at least this long."""
        return [node_id for node_ids in self._pending.find_overdue(waited_s).values() for node_id in node_ids]

    def describe_timeout(self, workers: Sequence[str], waited_s: float) -> str:
        names = ", ".join(workers[:MAX_NAMED]) or "the workers"
        if len(workers) > MAX_NAMED:
            names += f" and {len(workers) - MAX_NAMED} more"
        exits = self._exits.copy()
        details = (f"; the last process of {name} {exits[name]}" for name in workers or exits if name in exits)
        return f"{names} did not start within {waited_s:g} s (times.patience_s){next(details, '')}"
