"""The device of a replay. Weights are bit-identical only on the type of device that computed them."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache

from ripieno.cluster.gpus_and_address import count_local_gpus
from ripieno.cluster.shared_memory import SharedFolder
from ripieno.orchestrator.core.interfaces import Values
from ripieno.orchestrator.core.records import DEVICE, WORKER, Actions, EventBatch, Joined, Ref, Work
from ripieno.orchestrator.errors import NoPlace, RipienoError
from ripieno.orchestrator.journal.records import Started
from ripieno.orchestrator.pools.executor_interface import Execute
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.stored_specs import parse_stored
from ripieno.orchestrator.spec.trainer import count_ranks
from ripieno.orchestrator.values.shared_memory_store import SharedValues
from ripieno.orchestrator.workers.in_process_task import LocalTask
from ripieno.orchestrator.workers.task_settings import GPU
from ripieno.trainers.devices import find_accelerator, get_device_name


class DeviceUnavailable(RipienoError):
    """The type of device that computed a run is not available. `problem` names both."""

    def __init__(self, problem: str) -> None:
        super().__init__(problem)
        self.problem = problem

    def __str__(self) -> str:
        return self.problem


class DeviceLog:
    """An observer that collects the devices of a run's workers: "cpu", a GPU's name, or `GPU` if that is unknown."""

    def __init__(self, spec: Spec) -> None:
        self.names: set[str] = set()
        self._sites = spec.section.has_real_sites  # whose results are stored, not recomputed
        self._unlabeled = GPU if spec.behavior < 2 and spec.started_on_gpus else "cpu"

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        for event in () if self._sites else batch.events:
            if isinstance(event, Joined) and event.role == WORKER:
                self.names.add(event.labels.get(DEVICE, self._unlabeled))


@contextmanager
def open_replay_executor(
    spec: Spec, started: Started, devices: DeviceLog, values: Values
) -> Iterator[tuple[LocalTask | None, Execute]]:
    """Yield the task, if this process loads it, and an executor on the run's type of device.

    A GPU is taken from the cluster at RAY_ADDRESS, if that is set.

    Raises:
        DeviceUnavailable: There is no such device, or the run used several types.
    """
    used, *others = sorted(devices.names) or ["cpu"]
    if others:
        raise DeviceUnavailable(f"the run computed on several types of device ({', '.join([used, *others])})")
    if used == "cpu":
        local = LocalTask(spec, started.paths)
        yield local, local.execute(values)
    elif (address := os.environ.get("RAY_ADDRESS")) and spec.started_on_gpus:
        with _open_on_worker(spec, started, used, address, values) as execute:
            yield None, execute
    else:
        gpu = find_accelerator()
        _require_device(used, "" if gpu is None else get_device_name(gpu), "this machine")
        if spec.trainer and (ranks := count_ranks(spec.resources.per_worker)) > count_local_gpus():
            raise DeviceUnavailable(
                f"each worker of the run had {ranks} GPUs, but this machine has {count_local_gpus()}"
            )
        local = LocalTask(spec, started.paths, GPU)
        yield local, local.execute(values)


def _require_device(used: str, available: str, location: str) -> None:
    if not available or used not in (GPU, available):
        name = "GPUs" if used == GPU else used
        raise DeviceUnavailable(f"the run computed on {name}, but {location} has {available or 'no GPU'}")


@contextmanager
def _open_on_worker(spec: Spec, started: Started, used: str, address: str, values: Values) -> Iterator[Execute]:
    from ripieno.orchestrator.workers.ray_prestart import Prestart
    from ripieno.orchestrator.workers.temporary_worker import CodeLocation, launch_single_worker

    with ExitStack() as stack:
        code = CodeLocation(started.folder, started.paths, started.hash_seed)
        try:
            worker = stack.enter_context(launch_single_worker(spec, Prestart(address), code))
        except NoPlace as error:
            raise DeviceUnavailable(f"the run computed on {used}, but no worker is available: {error}") from error
        _require_device(used, worker.gpu, "the cluster's worker")
        if spec.trainer and spec.resources.per_worker.hosts > 1:
            raise DeviceUnavailable("each worker of the run spanned several hosts, but a replay uses one")
        shared, stored = SharedValues(worker.folder), json.dumps(started.spec)

        def execute(work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
            inputs = set(work.inputs.values())
            for ref in inputs:
                shared.put(ref, values.get(ref))
            outputs, metrics = worker.call(_repeat, stored, started.paths, work, inputs=inputs, work_id=work.id)
            for ref in outputs.values():
                values.put(ref, {name: tensor.clone() for name, tensor in shared.get(ref).items()})
            shared.release([*inputs, *outputs.values()])
            return outputs, metrics

        yield execute


def _repeat(
    folder: SharedFolder, spec: str, paths: Sequence[str], work: Work
) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
    """Execute a work item again, on the worker."""
    return _load_executor(folder, spec, tuple(paths))(work)


@cache
def _load_executor(folder: SharedFolder, spec: str, paths: tuple[str, ...]) -> Execute:
    return LocalTask(parse_stored(json.loads(spec)), paths, GPU).execute(SharedValues(folder))
