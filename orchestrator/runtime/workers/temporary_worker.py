"""One temporary worker that calls functions for this process: for a dry run, a plan, a replay or an export."""

from __future__ import annotations

import io
import os
import secrets
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, redirect_stderr, redirect_stdout, suppress
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import msgspec

from ripieno.cluster.forkserver import ForkServer
from ripieno.cluster.gpu_visibility import NO_GPUS
from ripieno.cluster.launchers import (
    READY_S,
    ClusterError,
    Member,
    ResourceRequest,
    check_fits,
    has_other_hosts,
    matches_labels,
    read_cluster,
)
from ripieno.cluster.launchers.node_grant import get_grant_channel
from ripieno.cluster.launchers.node_labels import NODE_ID
from ripieno.cluster.launchers.remote_launcher import make_launcher
from ripieno.cluster.shared_memory import SharedFolder
from ripieno.cluster.worker_connections import WorkerSession
from ripieno.orchestrator.engine.core.messages import DEVICE, WORKER, Cause, Failure, Json, Ref, Work
from ripieno.orchestrator.engine.storage.run_folder import get_shared_memory_path
from ripieno.orchestrator.engine.storage.user_code_archive import pack_code
from ripieno.orchestrator.engine.worker_pools.connection_event_queue import PeerJoined, PeerLeft, PeerResult
from ripieno.orchestrator.engine.worker_pools.executor_interface import ONLY_OUTPUTS, Execute, WorkFailed
from ripieno.orchestrator.engine.worker_pools.gpu_probing import Released
from ripieno.orchestrator.engine.worker_pools.gpu_retirement import Finding, Location
from ripieno.orchestrator.engine.worker_pools.remote_pool import RemotePool
from ripieno.orchestrator.errors import NoPlace
from ripieno.orchestrator.runtime.user_code.import_path import add_import_paths, list_user_folders
from ripieno.orchestrator.runtime.workers.borrowed_resources import active_loan
from ripieno.orchestrator.runtime.workers.python_hash_seed import get_hash_seed
from ripieno.orchestrator.runtime.workers.ray_prestart import Prestart, build_worker_environment, select_fork_server
from ripieno.orchestrator.runtime.workers.resource_reservations import NODES_VARIABLE, get_worker_resources
from ripieno.orchestrator.runtime.workers.rpc_serialization import (
    decode_arguments,
    decode_result,
    encode_value,
    import_function,
    name_function,
)
from ripieno.orchestrator.runtime.workers.worker_launch import find_own_host
from ripieno.orchestrator.runtime.workers.worker_main_loop import WorkerSettings, describe_device, work_for_engine
from ripieno.orchestrator.runtime.workers.worker_process_setup import GPU, TaskSettings
from ripieno.orchestrator.spec import Spec

T = TypeVar("T")

BUSY_S = 10.0
"""Time to wait for free capacity, unless a controller has assigned it."""

NOT_CONNECTED = "did not connect"
MAX_OUTPUT_CHARACTERS = 1 << 16
FIRST_CALL_ID = 1 << 40  # beyond the work ids of any run


class CodeLocation(NamedTuple):
    """Where and how a run's code is imported; see `Started`."""

    folder: str
    paths: Sequence[str]
    hash_seed: str


def needs_worker(spec: Spec, address: str | None, *, uses_gpus: bool = True) -> bool:
    """Return whether the model belongs on a worker, because the run has GPUs, an image or other hosts."""
    if spec.served:
        return False
    if (uses_gpus and spec.resources.per_worker.gpu) or spec.environment.image:
        return True
    with suppress(ClusterError):  # reported by the capacity check
        return address is not None and has_other_hosts(address)
    return False


class WorkerTimeout(NoPlace):
    """The worker neither connected nor died. `node_ids` has the node that a controller granted for it, if any."""

    node_ids: Sequence[str] = ()


class _Pool(RemotePool):
    exit_reason = NOT_CONNECTED

    def has_lost_node(self, worker: str) -> bool:
        return self._launcher is not None and self._launcher.is_node_lost(worker)

    def locate(self, worker: str) -> Location:
        return self._gpus.locate(worker)

    def probe(self, location: Location) -> Finding | None:
        return self._probing.probe(location) if self._gpus.has_gpus(location.worker) else None

    def _screen(self, notification: PeerJoined | PeerLeft | PeerResult) -> list[Released]:
        return [Released(notification)]  # the worker cannot move, so its user decides what a fault means

    def died(self, member: str, reason: str) -> None:
        self.exit_reason = reason
        super().died(member, reason)
        self.interrupt()  # it is not restarted


class SingleWorker:
    """A connected worker; see `launch_single_worker`.

    Attributes:
        folder: Values that are exchanged with the worker.
        gpu: The name of its GPU, or "".
        location: Its host and GPUs.
    """

    def __init__(self, pool: _Pool, folder: SharedFolder, gpu: str, location: Location) -> None:
        self._pool, self.folder, self.gpu = pool, folder, gpu
        self.location = location
        self._ids = count(FIRST_CALL_ID)

    def find_gpu_fault(self) -> str:
        """Probe the worker's GPUs, and return what is wrong with them, or ""."""
        finding = self._pool.probe(self.location)
        return f"{finding.message} (on {self.location})" if finding else ""

    def call(
        self, function: Callable[..., T], *args: Any, inputs: Collection[Ref] = (), work_id: int | None = None
    ) -> T:
        """Return `function(folder, *args)`, computed by the worker. What it prints goes to this process's stderr.

        Args:
            function: A module-level function with type annotations; see `rpc_serialization`.
            inputs: Values of `folder` that the function reads.
            work_id: Values that the function stores as "<work_id>.<name>" are copied back.

        Raises:
            WorkFailed: The function raised, its result has another type, or the worker died.
        """
        params: Mapping[str, Json] = {
            "function": name_function(function),
            "arguments": encode_value(args),
            ONLY_OUTPUTS: [],  # so that no output is left on the worker
        }
        work = Work(next(self._ids) if work_id is None else work_id, 0, "call", {ref: ref for ref in inputs}, params)
        if (result := self._pool.execute([work], patience_s=0.0).get(work.id)) is None:
            cause = Cause.LOST_NODE if self._pool.has_lost_node(self.location.worker) else Cause.LOST_WORKER
            raise WorkFailed(Failure(cause, f"the worker process {self._pool.exit_reason}"))
        if result.failure is not None:
            raise WorkFailed(result.failure)
        names = f"{work.id}.reply", f"{work.id}.printed"
        reply, printed = (bytes(self.folder.read(name)) for name in names)
        self.folder.remove(names)
        sys.stderr.write(printed.decode(errors="replace"))
        try:
            return decode_result(function, reply)
        except (ValueError, msgspec.ValidationError) as error:
            raise WorkFailed(Failure(Cause.BAD_REPLY, f"the worker's reply is invalid: {error}")) from error


@contextmanager
def launch_single_worker(
    spec: Spec, cluster: Prestart, code: CodeLocation | None = None, *, uses_gpus: bool = True, is_brief: bool = False
) -> Iterator[SingleWorker]:
    """Reserve what one of the spec's workers has on a host, and start a worker there.

    Args:
        code: Default: this process's folders and hash seed.
        uses_gpus: If False, a GPU run's worker gets no GPU. Under a controller it then reserves nothing, because the
            run's slots may belong to the next run.
        is_brief: Treat the worker of a run without GPUs likewise.

    Raises:
        NoPlace: The cluster is unreachable, too small or busy, or the worker did not start.
    """
    channel = get_grant_channel() if code is None else None  # only the engine itself knows the current grant
    code = code or CodeLocation(str(Path.cwd()), list_user_folders(), get_hash_seed())
    name, needs = f"call-{secrets.token_hex(4)}", get_worker_resources(spec)
    if channel is not None and channel.grant.nodes and channel.grant.count_per_bundle(needs):
        needs = needs._replace(labels={NODE_ID: channel.grant.nodes[0]})
    assigned = NODES_VARIABLE in os.environ
    omits_gpus = is_brief or (bool(needs.gpu) and not uses_gpus)
    try:
        if omits_gpus:
            needs = _request_only_node(needs, cluster.address) if assigned else needs._replace(gpu=0.0)
        if not assigned:
            check_fits(cluster.address, [needs])
        cluster.wait()
        host = find_own_host(cluster.address)
        launcher = make_launcher(
            cluster.address,
            select_fork_server(cluster.fork_server or ForkServer.get_inherited(), spec, code.hash_seed),
            pack_code(code.folder, code.paths) if host else {},
            lambda waited_s: waited_s < (READY_S if assigned else BUSY_S),
        )
    except ClusterError as error:
        raise NoPlace(str(error)) from error
    with (
        closing(SharedFolder(get_shared_memory_path(Path(name)), create=True, scratch=True)) as folder,
        closing(_Pool(name, folder.path, heartbeat_s=spec.times.heartbeat_s, host=host, launcher=launcher)) as pool,
    ):
        device = GPU if needs.gpu else "cpu"
        task = TaskSettings(
            spec.task,
            spec.seed,
            device=device,
            folders=tuple(code.paths),
            folder=code.folder,
            deterministic=spec.determinism,
        )
        settings = WorkerSettings(pool.endpoint, f"{WORKER}-0", training=task)
        env = build_worker_environment(spec, code.hash_seed)
        member = Member(settings.name, f"{__name__}:serve", settings.to_json(), needs, env, restarts=0)
        if omits_gpus:
            member = replace(member, environment={**env, **NO_GPUS}, borrows=assigned)
        try:
            pool.set_members([*active_loan.get().apply([member])])
        except ClusterError as error:
            raise NoPlace(str(error)) from error
        if (labels := pool.wait_for_worker(spec.times.patience_s)) is None:
            if pool.exit_reason != NOT_CONNECTED:
                raise NoPlace(f"the worker process {pool.exit_reason}.")
            timeout = WorkerTimeout(
                f"the worker process {NOT_CONNECTED} within {spec.times.patience_s:g} s (times.patience_s)."
            )
            timeout.node_ids = [needs.labels[NODE_ID]] if NODE_ID in needs.labels else []
            raise timeout
        yield SingleWorker(pool, folder, labels.get(DEVICE, ""), pool.locate(settings.name))


def _request_only_node(needs: ResourceRequest, address: str | None) -> ResourceRequest:
    """Return an empty request for a node that suits such a worker, preferably one of the run's own.

    Raises:
        NoPlace, ClusterError: There is no such node, or the cluster is unreachable.
    """
    nodes = read_cluster(address).nodes if address else ()
    matching = [node for node in nodes if matches_labels(node.total.labels, needs.labels)]
    suitable = [node.id for node in matching if needs.count_places(node.total)]
    if not suitable:
        raise NoPlace(f"no node has {needs}.")
    granted = channel.grant.nodes if (channel := get_grant_channel()) else ()
    return ResourceRequest(0.0, labels={NODE_ID: max(suitable, key=granted.__contains__)})


def serve(argument: str) -> None:
    """Run the worker process."""
    settings = WorkerSettings.from_json(argument)
    assert settings.training is not None
    with suppress(OSError):  # on another host, it is already in a copy of the folder
        os.chdir(settings.training.folder)
    add_import_paths(*settings.training.folders)
    work_for_engine(describe_device(settings), _make_executor)


def _make_executor(session: WorkerSession) -> Execute:
    return partial(_execute_call, session.folder)


def _execute_call(folder: SharedFolder, work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
    from ripieno._shared.run_logging import mute_logging
    from ripieno.orchestrator.runtime.workers.work_item_execution import classify_error

    output = io.TextIOWrapper(io.BytesIO(), "utf-8", "backslashreplace")
    try:
        function = import_function(str(work.params["function"]))
        args = decode_arguments(function, str(work.params["arguments"]))
        with redirect_stdout(output), redirect_stderr(output), mute_logging():
            reply = encode_value(function(folder, *args))
    except Exception as error:
        raise WorkFailed(classify_error(error)) from error
    output.seek(0)
    folder.write(f"{work.id}.reply", [reply.encode()])
    folder.write(f"{work.id}.printed", [output.read(MAX_OUTPUT_CHARACTERS).encode()])
    return {name.partition(".")[2]: Ref(name) for name in folder.names() if name.startswith(f"{work.id}.")}, {}
