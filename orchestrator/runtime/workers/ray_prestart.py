"""Early start of Ray and the fork server, which take seconds, while the spec is still being validated."""

from __future__ import annotations

import math
import os
import signal
import socket
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from threading import Event, Thread, active_count, current_thread, main_thread
from typing import Any, Self

import structlog

from ripieno._shared.machine_size import measure_machine
from ripieno.cluster.forkserver import ForkServer, ForkServerUnavailable
from ripieno.cluster.gpu_visibility import NO_GPUS
from ripieno.cluster.runtime_environment import ENVIRONMENT_ENV
from ripieno.orchestrator.runtime.user_code.preloadable_libraries import list_preloadable
from ripieno.orchestrator.runtime.workers.controller_fork_server import get_controller_fork_server
from ripieno.orchestrator.runtime.workers.python_hash_seed import HASH_SEED, forget_command, get_hash_seed, is_command
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.multi_stage_specs import extract_stage

WORKER_MODULES = (
    "torch",
    "torch._dynamo",  # the first optimizer imports it
    "ripieno.trainers.package_exports",
    "ripieno.orchestrator.runtime.workers.work_item_execution",
    "ripieno.orchestrator.engine.tensor_store.shared_memory_store",
    "ripieno.protos.ripieno_pb2",
    "numpy.ma",  # the first `numpy.unique` imports it
)
"""Modules that every worker imports."""

CHECK_MODULE = "ripieno.orchestrator.runs.preflight.user_code_checks"
SEARCH_WORKER_MODULE = "ripieno.orchestrator.search.trials.search_trial_worker"
TUNE_MODULES = (
    SEARCH_WORKER_MODULE,
    "ripieno.orchestrator.search.trials.search_trial_process",
    "ray.tune",
    "ripieno.orchestrator.search.tune.trial_objective",
)
"""Modules of a Tune script's workers and trials. Each trial's process would need two seconds to import them."""

GANG_MODULES = ("ripieno.trainers.distributed.sharded_model_all_reduce",)
"""Extra modules for gangs."""

TRAINER_MODULES: Mapping[str, Sequence[str]] = {
    "ddp": GANG_MODULES,
    "fsdp": (*GANG_MODULES, "torch.distributed.fsdp"),
    "deepspeed": (*GANG_MODULES, "ripieno.trainers.distributed.deepspeed_import_without_mlflow"),
}


NOT_FORKABLE = frozenset(("torch", "ray", "grpc", "mlflow"))
"""A process that has imported one of these may have state that workers must not inherit."""


class Prestart:
    """A context that connects to Ray and starts the fork server on a background thread, and stops both on exit.

    `address` is as for `RayLauncher`. If the context exits with an error, the thread cleans up without being joined.
    """

    def __init__(self, address: str | None) -> None:
        self.address = address
        self.fork_server: ForkServer | None = None  # None until begin()
        self.gpu = ""  # the name of a worker's GPU, if the dry run used one
        self.only_checks = False  # no run follows, so no node may be started
        self.is_resuming = False  # the run's code is not the one on the import path
        self._thread: Thread | None = None
        self._ready, self._closed = Event(), Event()
        self._error: Exception | None = None

    def begin(self, spec: Spec) -> ForkServer | None:
        """Start in the background, unless already started or the run needs no workers, and return the fork server.

        A CLI command first imports torch, which it needs anyway; see `_fork_from_command`.
        """
        shared = get_controller_fork_server()
        if self._thread is None and not spec.of_files:
            inherited = ForkServer.get_inherited()
            libraries: Sequence[str] = () if shared or self.is_resuming else _list_task_libraries(spec)
            if inherited is None and self.address is None and not self.is_resuming:  # for the dry run and the writer
                libraries = (CHECK_MODULE, *libraries)
            self.fork_server = server = shared or select_fork_server(inherited, spec, get_hash_seed(), libraries)
            held = None if server == inherited else _fork_from_command(server, spec.threads)
            self._thread = Thread(target=self._hold, args=(spec, server, held), name="prestart", daemon=True)
            self._thread.start()
        if shared is not None and self.fork_server is not None:  # starts on this host only if the dry run is here
            return select_fork_server(shared, spec, get_hash_seed())
        return self.fork_server

    def wait(self) -> None:
        """Block until start-up is complete. Raises ClusterError if Ray is unavailable; the caller may retry."""
        if self._thread is not None:
            self._ready.wait()
            _restore_sigterm_handler()
            if self._error is not None:
                raise self._error

    def _hold(self, spec: Spec, fork_server: ForkServer, held: socket.socket | None) -> None:
        with ExitStack() as stack:
            try:
                with suppress(ForkServerUnavailable):  # reported later, where the fork server is needed
                    stack.enter_context(held or fork_server.acquire())
                from ripieno.cluster.launchers import connect_to_ray
                from ripieno.cluster.launchers.ray_launcher import prestart_shared_actor

                stack.enter_context(connect_to_ray(self.address, **_size_local_ray(spec)))
                if self.address is None:
                    stack.enter_context(prestart_shared_actor())
            except Exception as error:
                self._error = error
            self._ready.set()
            self._closed.wait()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._closed.set()
        if self._thread is not None and kind is None:
            self._thread.join()


def _list_task_libraries(spec: Spec) -> Sequence[str]:
    """Return the libraries to preload. With GPUs there are none, since an import may initialize CUDA.

    Nor are there any for the verbs that may switch to the code of the runs that they name.
    """
    stages = [spec, *(extract_stage(spec, number + 1) for number in range(len(spec.then)))]
    if not (spec.task and (spec.train or spec.search or spec.federate)) or spec.served:
        return ()
    if any(stage.resources.per_worker.gpu or stage.trainer or stage.task != spec.task for stage in stages):
        return ()
    return list_preloadable(spec.task)


def _fork_from_command(server: ForkServer, threads: int) -> socket.socket | None:
    """Start the fork server as a fork of this CLI command, which saves a second copy of torch (0.14 GB).

    Returns:
        A socket that keeps the server alive, or None if the server must start as a new program.
    """
    if not (is_command() and "torch" in server.modules) or active_count() > 1 or NOT_FORKABLE & sys.modules.keys():
        return None
    if not _has_started_with_environment():
        return None
    from threadpoolctl import threadpool_limits

    # NumPy is already imported, so OMP_NUM_THREADS comes too late for it. Its own variable takes precedence.
    # OpenBLAS caps that variable at the affinity, whatever the CPU quota, and its sums depend on the thread count.
    limit = None if "OPENBLAS_NUM_THREADS" in os.environ else min(threads, len(os.sched_getaffinity(0)))
    with suppress(ImportError, OSError), threadpool_limits(limit, "blas"):  # reported where the module is needed
        return server.start_from_this_process(WORKER_MODULES, _reset_command_settings)
    return None


def _has_started_with_environment() -> bool:
    """Return whether the hash seed and the spec's `environment` were in effect when this interpreter started.

    They were not under `python -E`, or if the spec came from a pipe, which prevents a restart.
    """
    if sys.flags.ignore_environment:
        return False
    if (active := os.environ.get(ENVIRONMENT_ENV)) is None:
        return True
    return os.fsencode(f"{ENVIRONMENT_ENV}={active}") in Path("/proc/self/environ").read_bytes().split(b"\0")


def _reset_command_settings() -> None:
    forget_command()
    structlog.reset_defaults()


def _restore_sigterm_handler() -> None:
    """Reinstall Python's SIGTERM handler. Ray overrides it with one that aborts the process after 3 s."""
    if current_thread() is main_thread():
        signal.signal(signal.SIGTERM, signal.getsignal(signal.SIGTERM))


def select_fork_server(
    existing: ForkServer | None, spec: Spec, hashed_by: str, libraries: Sequence[str] = ()
) -> ForkServer:
    """Return the given fork server if it suits this run's workers, or else a new, unstarted one."""
    if ENVIRONMENT_ENV in os.environ and existing == get_controller_fork_server():
        existing = None  # it has imported its modules without the run's environment
    modules: Sequence[str]
    if spec.search is not None and spec.search.pickled and "ray.tune" in sys.modules:
        modules = TUNE_MODULES
    elif spec.command is not None or spec.searches_objective:  # their workers need no torch
        return existing or ForkServer.new((SEARCH_WORKER_MODULE,) if spec.searches_objective else ())
    else:
        modules = (*WORKER_MODULES, *(TRAINER_MODULES[spec.trainer.name] if spec.trainer else ()), *libraries)
    environment = build_worker_environment(spec, hashed_by)
    # A task's library may initialize CUDA when it is imported, after which CUDA fails in every fork. Even a worker
    # without a GPU would notice, because torch's optimizers ask for the current stream whenever they see a GPU.
    without_gpus = {**environment, **NO_GPUS}
    suitable = [environment] if spec.resources.per_worker.gpu else [environment, without_gpus]
    if existing is not None and existing.environment in suitable and set(modules) <= set(existing.modules):
        return existing
    has_task_libraries = bool(set(libraries) - {CHECK_MODULE})
    return ForkServer.new(modules, without_gpus if has_task_libraries else environment)


def build_worker_environment(spec: Spec, hashed_by: str) -> Mapping[str, str]:
    """Return the environment variables that a worker needs before Python and torch start."""
    environment = build_base_environment(spec.threads, hashed_by)
    if spec.trainer is None or spec.trainer.deepspeed is None:
        return environment
    # skips DeepSpeed's probing
    return {**environment, "DS_ACCELERATOR": "cuda" if spec.resources.per_worker.gpu else "cpu"}


def build_base_environment(threads: int, hashed_by: str) -> Mapping[str, str]:
    """Return the environment variables of a single-process worker."""
    return {
        HASH_SEED: hashed_by,  # same set order and hash() in all workers
        "OMP_NUM_THREADS": str(threads),  # 15% faster on one core
    }


def _size_local_ray(spec: Spec) -> Mapping[str, Any]:
    """Size a local Ray: CPUs for the largest stage, and actors for the first stage.

    Workers that can share an actor do not count; see `cluster.launchers.ray_launcher.can_share_actor`.
    """
    from ripieno.orchestrator.runtime.workers.resource_reservations import (
        count_worker_hosts,
        get_worker_resources,
        list_max_resources,
    )

    stages = [
        list_max_resources(stage)
        for stage in (spec, *(extract_stage(spec, number + 1) for number in range(len(spec.then))))
    ]
    section, hosts = spec.section, count_worker_hosts(spec)
    own_actors = section.max_worker_count if get_worker_resources(spec).gpu or hosts > 1 else 0
    task_cpus = measure_machine().cpus if spec.searches_objective else 0  # for Ray tasks that trials start
    return {
        "cpus": task_cpus + max(math.ceil(sum(needs.cpu for needs in stage)) for stage in stages),
        "actors": 0 if spec.served else own_actors * hosts,
        **({"runs_user_tasks": True} if _may_run_ray_tasks(spec) else {}),
    }


def _may_run_ray_tasks(spec: Spec) -> bool:
    """Return True for a search from a script that uses Ray's libraries."""
    search = spec.search
    return search is not None and search.pickled and (search.advisor == "tune" or "ray.data" in sys.modules)
