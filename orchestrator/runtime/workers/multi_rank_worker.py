"""A gang: a worker of several processes, which forwards each work item to all ranks and returns one result."""

from __future__ import annotations

import secrets
import socket
from collections.abc import Callable, Mapping
from multiprocessing import AuthenticationError
from multiprocessing.connection import Connection
from pathlib import Path
from weakref import finalize

import msgspec

from ripieno._shared.pass_sizes import PASS_SIZES
from ripieno._shared.warning_kinds import Warn
from ripieno.cluster.peer_host_connections import connect_to_peer, get_local_address, get_peer_hosts
from ripieno.cluster.shared_memory import SharedFolder
from ripieno.orchestrator.engine.core.engine_interfaces import Values
from ripieno.orchestrator.engine.core.messages import Cause, Failure, Json, Ref, Work
from ripieno.orchestrator.engine.storage.run_folder import get_shared_memory_path
from ripieno.orchestrator.engine.tensor_store.shared_memory_store import SharedValues
from ripieno.orchestrator.engine.worker_pools.executor_interface import Execute, WorkFailed
from ripieno.orchestrator.runtime.workers.local_rank_supervision import MIN_TIMEOUT_S, GangEnded, LocalRanks
from ripieno.orchestrator.runtime.workers.rank_messages import (
    LOOPBACK,
    HostSettings,
    RankRequest,
    Rendezvous,
    select_reply,
)
from ripieno.orchestrator.runtime.workers.worker_process_setup import TaskSettings
from ripieno.trainers.distributed import RANKS, SHARDED, TRAINER
from ripieno.trainers.errors import BatchDivided
from ripieno.trainers.training.batch_division import BatchDivision


class Gang:
    """Ranks that are forked on first use and exit with this process. They are spread evenly over the hosts.

    Args:
        values: The shared folder for inputs and outputs.
        interrupted: Returns whether the work should stop and return its completed steps.
        secret: The run's secret, which authenticates this process to its remote hosts.
    """

    def __init__(
        self,
        training: TaskSettings,
        values: Path,
        slow_factor: float = 1.0,
        interrupted: Callable[[], bool] = lambda: False,
        min_timeout_s: float = MIN_TIMEOUT_S,
        secret: str = "",
    ) -> None:
        self._training, self._values = training, values
        self._peer_hosts, self._secret = get_peer_hosts(), secret
        self.interrupted, self._min_timeout_s = interrupted, min_timeout_s
        self._local_ranks = LocalRanks(training, values, slow_factor, lambda: self.interrupted(), min_timeout_s)
        self._division = BatchDivision(training.pass_sizes)
        self.ranks = 0  # currently running

    def execute(self, work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
        """Execute a work item, as an `Execute`. Also raises GangEnded.

        If a rank runs out of memory, all ranks start again with smaller passes. A replica's shards are then lost, so
        its work fails instead, and the engine loads them again.
        """

        def attempt(params: Mapping[str, Json]) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
            return self._execute_once(work._replace(params={**params, PASS_SIZES: dict(self._division.sizes)}))

        try:
            return self._division.run(work.params, attempt, may_repeat=lambda: SHARDED not in work.params)
        except BatchDivided as divided:
            Warn.SLOWER.log("warning: %s", divided)
            raise WorkFailed(Failure(Cause.BAD_REPLY, str(divided))) from divided

    def _execute_once(self, work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
        ranks = msgspec.convert(work.params.get(RANKS, self._training.ranks), int)
        request = msgspec.msgpack.encode(RankRequest(work.id, work.kind, dict(work.inputs), dict(work.params)))
        try:
            if self.ranks != ranks:
                self.close()
                self._begin(ranks)
            answers = self._local_ranks.execute(request)
        except GangEnded:
            self.close()
            raise
        reply = select_reply(answers)
        if failure := reply.failure:
            if reply.pass_sizes:
                self._division.adopt(BatchDivided(failure.message, reply.pass_sizes))
            elif failure.cause is Cause.OUT_OF_MEMORY:
                self._division.abandon()
            in_step = all(
                answer.failure and answer.failure.cause in (Cause.CANCELLED, Cause.NETWORK) for answer in answers
            )
            if not (SHARDED in work.params and in_step):  # otherwise keep the ranks and their replica shards
                self.close()  # the ranks may be out of sync
            if work.kind == "trial" and failure.cause is Cause.OUT_OF_MEMORY:
                return {}, {"out_of_memory": 1.0}  # a valid result for a trial
            raise WorkFailed(failure)
        outputs, metrics = answers[0].outputs, answers[0].metrics
        return outputs, {**metrics, RANKS: float(ranks)} if outputs else metrics

    def close(self) -> None:
        """Kill all ranks."""
        self.ranks = 0
        self._local_ranks.close()

    def _begin(self, ranks: int) -> None:
        """Start the ranks. Raises GangEnded if a host is unreachable."""
        others = {address: self._connect_host(address) for address in self._peer_hosts[: ranks - 1]}
        address, hosts = get_local_address(next(iter(others.values()))) if others else LOOPBACK, 1 + len(others)
        with socket.socket() as free:
            free.bind((address, 0))
            port = free.getsockname()[1]
        url = f"tcp://{address}:{port}" if others else f"file://{self._values}/.gang-{secrets.token_hex(8)}"
        parts = [ranks * (host + 1) // hosts - ranks * host // hosts for host in range(hosts)]
        rendezvous = Rendezvous(url, address, port, parts)
        for host, other in enumerate(others.values(), start=1):
            other.send_bytes(msgspec.msgpack.encode(HostSettings(rendezvous, host, self._min_timeout_s)))
        self._local_ranks.begin(rendezvous, address=address, others=others, secret=self._secret)
        self.ranks = ranks

    def _connect_host(self, address: str) -> Connection:
        try:
            return connect_to_peer(address, self._secret)
        except (OSError, EOFError, AuthenticationError) as error:
            raise GangEnded(
                f"another host of this multi-host worker, at {address}, is unreachable: {error!r}. "
                "Check that host and the network"
            ) from error


def make_gang_executor(
    training: TaskSettings, values: Values, interrupted: Callable[[], bool] = lambda: False
) -> Execute:
    """Return a gang executor for values outside shared memory, which it copies in and out.

    The ranks and their memory are freed with the returned callable. See `Gang` for `interrupted`.
    """
    folder = SharedFolder(get_shared_memory_path(Path(f"gang-{secrets.token_hex(4)}")), create=True, scratch=True)
    shared, gang = SharedValues(folder), Gang(training, folder.path, interrupted=interrupted)

    def execute(work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
        for ref in work.inputs.values():
            shared.put(ref, values.get(ref))
        outputs, metrics = gang.execute(work)
        for ref in outputs.values():
            values.put(ref, shared.get(ref))
        shared.release([*work.inputs.values(), *outputs.values()])
        return outputs, metrics

    finalize(execute, folder.close)
    return execute


def route_to_gang(single_rank: Execute, gang: Execute) -> Execute:
    """Return an executor that sends work with a `trainer` to the gang and runs the rest in this process."""

    def execute(work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
        return (gang if TRAINER in work.params else single_rank)(work)

    return execute
