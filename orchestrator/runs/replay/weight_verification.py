"""`ripieno replay`: recomputes a run's decisions and final weights and compares them with the journal.

Weights are bit-identical only on the type of device that computed them, so the replay uses that type.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

from ripieno._shared.run_format import FORMAT
from ripieno.cluster.gpu_count_and_ip import count_local_gpus
from ripieno.cluster.shared_memory import SharedFolder
from ripieno.orchestrator.engine.core.engine_interfaces import Values
from ripieno.orchestrator.engine.core.messages import DEVICE, WORKER, Actions, EventBatch, Joined, Ref, Work
from ripieno.orchestrator.engine.journal.code_version import VERSION, CodeVersion, get_code_version
from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.engine.journal.records import Ended, Started
from ripieno.orchestrator.engine.storage.file_store import Storage
from ripieno.orchestrator.engine.storage.run_folder import RunFolder, locate_part
from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.engine.tensor_store.persistent_store import PersistedValues
from ripieno.orchestrator.engine.tensor_store.shared_memory_store import SharedValues
from ripieno.orchestrator.engine.worker_pools.executor_interface import Execute
from ripieno.orchestrator.errors import NoPlace, RipienoError, UnsupportedRelease
from ripieno.orchestrator.merge.predict.batch_inference import Prediction
from ripieno.orchestrator.merge.streaming_merge_plan import build_merge_plan, compute_merge_digest
from ripieno.orchestrator.records.stored_run_reader import (
    find_model_folder,
    list_stage_folders,
    name_release,
    read_run,
    require_folders,
)
from ripieno.orchestrator.records.stored_specs import parse_stored
from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome
from ripieno.orchestrator.records.summary.run_outcome_types import ReplayResult
from ripieno.orchestrator.runs.location.decision import find_command_cluster
from ripieno.orchestrator.runs.replay.dataset_change_detection import find_changed_splits
from ripieno.orchestrator.runs.replay.journal_replay import ReplayCheck, register_checksums
from ripieno.orchestrator.runs.replay.lost_tensor_recomputation import Lineage
from ripieno.orchestrator.runs.state_machine_factory import build_core
from ripieno.orchestrator.runtime.environment.environment_activation import activate_for_reading
from ripieno.orchestrator.runtime.user_code.working_directory import use_original_directory
from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask
from ripieno.orchestrator.runtime.workers.python_hash_seed import ensure_hash_seed
from ripieno.orchestrator.runtime.workers.worker_process_setup import GPU
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.distributed_backend_options import count_ranks
from ripieno.trainers import find_changed_sources, fingerprint
from ripieno.trainers.devices import find_accelerator, get_device_name
from ripieno.trainers.dry_run import describe_user_error
from ripieno.trainers.errors import TrainersError
from ripieno.trainers.merging import merge_to_folder


def replay(folder: Path) -> ReplayResult:
    """Replay the decisions, then repeat the work that led to the final weights on the run's type of device.

    Weights are bit-identical on machines with equal `trainers.machine`; elsewhere they may differ by rounding. Without
    that device, only decisions are compared. May re-execute this process; see `ensure_hash_seed`.

    Raises:
        UnsupportedRelease: Another release wrote the run.
        JournalDamaged: The journal was truncated (`keep_journal: since_snapshot`) or lost its end.

    Cost: all counted gradients and optimizer steps, sequentially.
    """
    files, journal, started, spec = run = read_run(folder)
    if run.format != FORMAT or started.code.version != VERSION:
        raise UnsupportedRelease(
            files.run,
            f"only the release that wrote a run can replay it. Install {name_release(run)} for this command. This "
            "release can show, report, export and resume the run",
        )
    ensure_hash_seed(started.hash_seed)
    activate_for_reading(spec, started, files.state)
    require_folders(files)
    load_outcome(files.path)  # raises if the journal lost its end record
    if spec.of_files:
        return _replay_file_merge(files, spec, journal)
    core = build_core(spec)
    devices, exact = DeviceLog(spec), spec.exact
    comparison = ReplayCheck(core, [devices])
    with use_original_directory(started):
        values = MemoryValues(kept=PersistedValues(Storage(locate_part("kept", spec.storage, files))))
    comparison.run(register_checksums(journal.records(), values))
    model = core.strategy.model
    weights_sha256, skip_reason = (
        "",
        "" if spec.task or model else "the run's spec has no `task`, so Ripieno stored no weights for it",
    )
    splits: Sequence[str] = ()
    other_rows: Sequence[str] = ()
    with use_original_directory(started):
        try:
            if model is not None:
                with open_replay_executor(spec, started, devices, values) as (local, execute):
                    splits = find_changed_splits(core, local) if local else ()
                    comparison.lineage.rebuild([model.weights], values, execute)
                    if isinstance(core.strategy, Prediction):
                        other_rows = _compare_predictions(core.strategy, comparison.lineage, values, execute)
                weights_sha256 = fingerprint(values.get(model.weights))
        except DeviceUnavailable as error:
            skip_reason, exact = str(error), False
        except (Exception, SystemExit) as error:  # for example, the task's data is not available here
            skip_reason = str(error) if isinstance(error, RipienoError) else describe_user_error(error)
        files_changed = find_changed_sources(spec.task, started.sources)
    ended = comparison.ended
    return ReplayResult(
        run=files.run,
        wakes=comparison.batches,
        decisions=comparison.decisions,
        differing=(*comparison.differing, *(other_rows if exact else ())),
        weights_sha256=weights_sha256,
        journalled_sha256=ended.weights_sha256 if ended else "",
        ended=ended is not None,
        unmade=skip_reason,
        exact=exact,
        needs=tuple(_describe_changes(comparison.codes, files_changed, splits)),
    )


def _compare_predictions(strategy: Prediction, lineage: Lineage, values: Values, execute: Execute) -> Sequence[str]:
    """Compute each stored part again, and describe the first one that differs."""
    for start, ref in sorted(strategy.state.parts.items()):
        stored = fingerprint(values.get(ref))
        values.release([ref])
        recomputed = execute(lineage.get_producer(ref))[0]["rows"]
        if fingerprint(values.get(recomputed)) != stored:
            return [f"the recomputed and stored predictions differ in the part that starts at sample {start:,}"]
        values.release([recomputed])
    return ()


def _replay_file_merge(files: RunFolder, spec: Spec, journal: JournalReader) -> ReplayResult:
    """Repeat a merge of files into a temporary folder and compare the digests."""
    last, weights_sha256, skip_reason = journal.last(), "", ""
    ended = last if isinstance(last, Ended) else None
    try:
        with TemporaryDirectory(dir=files.path) as folder:
            weights_sha256 = compute_merge_digest(merge_to_folder(build_merge_plan(spec), Path(folder)))
    except TrainersError as error:  # the sources may no longer exist
        skip_reason = str(error)
    journaled = ended.weights_sha256 if ended else ""
    return ReplayResult(files.run, 0, 0, (), weights_sha256, journaled, ended=ended is not None, unmade=skip_reason)


def replay_all(folder: Path) -> ReplayResult:
    """Replay a run, or every stage of a chain; a chain reports the weights of its model. Raises as `replay`."""
    stages = list_stage_folders(folder) or [folder]
    parts = [replay(part) for part in stages]
    if len(parts) == 1:
        return parts[0]
    last = parts[stages.index(find_model_folder(stages)) if parts[-1].same else -1]
    rest = [part for part in parts if part is not last]
    other = [f"{part.run}: the weights differ" for part in rest if not part.same and not part.differing]
    return ReplayResult(
        run=folder.name,
        wakes=sum(part.wakes for part in parts),
        decisions=sum(part.decisions for part in parts),
        differing=(*other, *(f"{part.run}: {sentence}" for part in parts for sentence in part.differing)),
        weights_sha256=last.weights_sha256,
        journalled_sha256=last.journalled_sha256,
        ended=all(part.ended for part in parts),
        unmade=last.unmade,
        exact=last.exact,
        needs=tuple(dict.fromkeys(need for part in parts for need in part.needs)),
    )


def _describe_changes(
    codes: Sequence[CodeVersion], files_changed: Sequence[str], splits: Sequence[str]
) -> Iterator[str]:
    """Yield the changes since the run was written that could explain a mismatch."""
    if (written := list(dict.fromkeys(codes))) != [get_code_version()]:
        yield f"{' and then '.join(map(str, written))}; this is {get_code_version()}"
    if files_changed:
        yield f"the original task code ({', '.join(files_changed)} changed)"
    if splits:
        yield f"the original data (the {' and '.join(splits)} samples changed)"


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
        self._sites = spec.section.has_real_sites  # sites' results are stored, not recomputed

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        for event in () if self._sites else batch.events:
            if isinstance(event, Joined) and event.role == WORKER:
                self.names.add(event.labels.get(DEVICE, "cpu"))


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
    elif (address := find_command_cluster()) and spec.started_on_gpus:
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
    from ripieno.orchestrator.runtime.workers.ray_prestart import Prestart
    from ripieno.orchestrator.runtime.workers.temporary_worker import CodeLocation, launch_single_worker

    with ExitStack() as stack:
        code = CodeLocation(started.folder, started.paths, started.hash_seed)
        try:
            worker = stack.enter_context(launch_single_worker(spec, Prestart(address), code))
        except NoPlace as error:
            raise DeviceUnavailable(f"the run computed on {used}, but no worker is available: {error}") from error
        _require_device(used, worker.gpu, "the cluster's worker")
        if spec.trainer and spec.resources.per_worker.hosts > 1:
            raise DeviceUnavailable("each worker of the run spanned several hosts, but a replay uses only one host")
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
