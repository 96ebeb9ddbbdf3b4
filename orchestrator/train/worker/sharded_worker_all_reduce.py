"""A sharded worker (a gang of ranks) as a member of the collective exchange."""

from __future__ import annotations

from collections.abc import Mapping
from threading import Condition
from typing import Any

from torch.distributed import TCPStore

from ripieno.cluster.worker_connections.in_flight_request_tracking import ReceivedWork
from ripieno.orchestrator.engine.core.messages import EXPORT, LEASE, RESIDENT, Cause, Failure, Json, Work
from ripieno.orchestrator.engine.worker_pools.executor_interface import WorkFailed
from ripieno.orchestrator.engine.worker_pools.protobuf_conversion import assignment_from_proto
from ripieno.orchestrator.runtime.workers.local_rank_supervision import GangEnded
from ripieno.orchestrator.runtime.workers.multi_rank_worker import Gang
from ripieno.orchestrator.train.worker.all_reduce_participant import ABORTED, Member, Outcome
from ripieno.trainers.distributed import RANKS, SHARDED, TRAINER
from ripieno.trainers.gradient_exchange.process_group import Group
from ripieno.trainers.gradient_exchange.rendezvous import listen
from ripieno.trainers.operations.all_reduce_replica import Replica


class GangMember(Member):
    """A member whose ranks hold the replica in shards and execute the control work.

    If the ranks cannot step their shards independently (DDP, or an optimizer that is not elementwise), this process
    holds the whole replica, like a `Member`.

    Args:
        gang: The ranks, which execute one item at a time.
        arguments: The arguments of `Member`.
    """

    def __init__(self, gang: Gang, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._gang, self._busy = gang, Condition()
        self._exports: set[int] = set()  # received and not yet read from the ranks, by work id
        self._drops_gradients = False  # the ranks may still hold some of an abandoned step
        self._trainer: Json = None
        self._sharded = False
        self._reduce_waits = False
        self._store: TCPStore | None = None  # rendezvous for all members' ranks, hosted by the first member

    def execute(self, work: Work) -> Outcome:
        with self._busy:
            self._busy.wait_for(lambda: not self._exports)  # local steps may overwrite the state that they save
            self._gang.interrupted = lambda: self._reduce_waits or self._session.interrupted()
            if not self._sharded or RESIDENT not in work.params:
                return super().execute(work)
            options: Any = work.params[RESIDENT]
            self._require_version(options["version"])
            drops, self._drops_gradients = self._drops_gradients, False
            params = {**work.params, SHARDED: True, "drops_gradients": drops}
            _, metrics = self._gang.execute(work._replace(params=params))
            return {}, {**metrics, RANKS: float(self._gang.ranks)}

    def _receive(self, received: ReceivedWork) -> None:
        work = assignment_from_proto(received.assignment, self._session.worker).work
        if self._sharded and work.kind == EXPORT:
            self._exports.add(work.id)
        super()._receive(received)

    def _replace_replica(self, replica: Replica | None, version: int) -> None:
        self._drops_gradients = True
        super()._replace_replica(replica, version)

    def _forward(self, work: Work, extra_params: Mapping[str, Json] = {}, leased: Group | None = None) -> Outcome:
        """Run control work on the ranks. A late gradient in progress stops at its next micro-batch."""

        def is_aborted() -> bool:
            is_superseded = work.kind != EXPORT and not self._queue.empty()  # the next lease follows an export at once
            return is_superseded or (leased is not None and not leased.connected)

        self._reduce_waits = work.kind == "reduce"
        with self._busy:
            self._reduce_waits, self._gang.interrupted = False, is_aborted
            if leased is not None:
                leased.require_open()
            params = {**work.params, **extra_params, TRAINER: self._trainer, SHARDED: True}
            try:
                return self._gang.execute(work._replace(params=params))
            except GangEnded as ended:  # the next work item restarts the gang
                raise WorkFailed(Failure(Cause.BAD_REPLY, str(ended))) from ended
            except WorkFailed as failed:
                if failed.failure.cause is Cause.NETWORK and is_aborted():
                    raise WorkFailed(ABORTED) from failed
                raise

    def _join(self, work: Work, params: Any) -> Outcome:
        super()._join(work, params)
        self._trainer = params["gang"]
        _, metrics = self._forward(work)
        self._sharded = bool(metrics[SHARDED])
        return {}, {**metrics, LEASE: 1.0}

    def _connect(self, work: Work, params: Any) -> Outcome:
        _, unreachable = super()._connect(work, params)
        if not self._sharded or not self._group.connected:
            return {}, unreachable
        rank, size, store = self._group.rank, self._group.size, b""
        if rank == 0 and size > 1:
            listener = listen(self._address)
            port = listener.getsockname()[1]
            self._store = TCPStore(
                self._address, port, is_master=True, wait_for_workers=False, master_listen_fd=listener.detach()
            )
            store = f"{self._address} {port}".encode()
        host, _, port = (
            self._block_on(lambda group: group.gather(store), params["timeout_s"])[0].decode().partition(" ")
        )
        return self._forward(
            work, {"store": [host, int(port or 0)], "rank": rank, "size": size, "address": self._address}
        )

    def _load(self, work: Work, params: Any) -> Outcome:
        return self._replace_shards(work, params["version"]) if self._sharded else super()._load(work, params)

    def _transfer(self, work: Work, params: Any) -> Outcome:
        if not self._sharded:
            return super()._transfer(work, params)
        return self._use_shards(work) if "to" in params else self._replace_shards(work, params["version"])

    def _reduce(self, work: Work, params: Any, leased: Group | None = None) -> Outcome:
        return self._use_shards(work, leased) if self._sharded else super()._reduce(work, params, leased)

    def _verify(self, work: Work, params: Any) -> Outcome:
        return self._use_shards(work) if self._sharded else super()._verify(work, params)

    def _step(self, work: Work, params: Any) -> Outcome:
        if not self._sharded:
            return super()._step(work, params)
        self._require_version(params["version"])
        self._version += 1
        return self._forward(work)

    def _export(self, work: Work, params: Any) -> Outcome:
        if not self._sharded:
            return super()._export(work, params)
        with self._busy:
            try:
                return self._use_shards(work)
            finally:
                self._exports.discard(work.id)
                self._busy.notify_all()

    def _use_shards(self, work: Work, leased: Group | None = None) -> Outcome:
        version: Any = work.params["version"]
        self._require_version(version)
        return self._forward(work, {"drops_gradients": leased is not None}, leased)  # a lease never sums them twice

    def _replace_shards(self, work: Work, version: int) -> Outcome:
        self._version = -1
        outcome = self._forward(work)
        self._version = version
        return outcome
