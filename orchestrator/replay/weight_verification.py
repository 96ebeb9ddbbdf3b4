"""`ripieno replay`: recomputes a run's decisions and final weights and compares them with the journal."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from ripieno.orchestrator.core.interfaces import Values
from ripieno.orchestrator.environment.activation import activate_for_reading
from ripieno.orchestrator.errors import RipienoError
from ripieno.orchestrator.journal.code_version import CodeVersion, get_code_version
from ripieno.orchestrator.journal.reader import JournalReader
from ripieno.orchestrator.journal.records import Ended
from ripieno.orchestrator.models.streaming_merge import build_merge_plan, compute_merge_digest
from ripieno.orchestrator.pools.executor_interface import Execute
from ripieno.orchestrator.replay.chain_stages import find_model_folder, list_stage_folders
from ripieno.orchestrator.replay.dataset_change_detection import find_changed_splits
from ripieno.orchestrator.replay.journal_replay import ReplayCheck, register_checksums
from ripieno.orchestrator.replay.recompute_lost_values import Lineage
from ripieno.orchestrator.replay.recorded_run import read_replayable, require_folders
from ripieno.orchestrator.replay.replay_device import DeviceLog, DeviceUnavailable, open_replay_executor
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.storage.file_store import Storage
from ripieno.orchestrator.storage.run_folder import RunFolder, locate_part
from ripieno.orchestrator.summary.outcome import Replayed
from ripieno.orchestrator.summary.outcome_file import load_outcome
from ripieno.orchestrator.values.memory_store import MemoryValues
from ripieno.orchestrator.values.persistent_store import PersistedValues
from ripieno.orchestrator.verbs.predict.strategy import Prediction
from ripieno.orchestrator.verbs.state_machine_factory import build_core
from ripieno.orchestrator.workers.hash_seed import ensure_hash_seed
from ripieno.orchestrator.workers.working_folder import use_original_directory
from ripieno.trainers import find_changed_sources, fingerprint
from ripieno.trainers.dry_run import describe_user_error
from ripieno.trainers.errors import TrainersError
from ripieno.trainers.merging import merge_to_folder


def replay(folder: Path) -> Replayed:
    """Replay the decisions, then repeat the work that led to the final weights on the run's type of device.

    Weights are bit-identical on machines with equal `trainers.machine`; elsewhere they may differ by rounding. Without
    that device, only decisions are compared. May re-execute this process; see `ensure_hash_seed`.

    Raises:
        JournalDamaged: The journal was truncated (`keep_journal: since_snapshot`) or lost its end.

    Cost: all counted gradients and optimizer steps, sequentially.
    """
    files, journal, started, spec = read_replayable(folder)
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
    weights_sha256, skip_reason = "", "" if spec.task else "the run has no task, so Ripieno holds no weights of it"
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
    return Replayed(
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
            return [f"the predictions differ in the part that starts at sample {start:,}"]
        values.release([recomputed])
    return ()


def _replay_file_merge(files: RunFolder, spec: Spec, journal: JournalReader) -> Replayed:
    """Repeat a merge of files into a temporary folder and compare the digests."""
    last, weights_sha256, skip_reason = journal.last(), "", ""
    ended = last if isinstance(last, Ended) else None
    try:
        with TemporaryDirectory(dir=files.path) as folder:
            weights_sha256 = compute_merge_digest(merge_to_folder(build_merge_plan(spec), Path(folder)))
    except TrainersError as error:  # the sources may no longer exist
        skip_reason = str(error)
    journaled = ended.weights_sha256 if ended else ""
    return Replayed(files.run, 0, 0, (), weights_sha256, journaled, ended=ended is not None, unmade=skip_reason)


def replay_all(folder: Path) -> Replayed:
    """Replay a run, or every stage of a chain; a chain reports the weights of its model. Raises as `replay`."""
    stages = list_stage_folders(folder) or [folder]
    parts = [replay(part) for part in stages]
    if len(parts) == 1:
        return parts[0]
    last = parts[stages.index(find_model_folder(stages)) if parts[-1].same else -1]
    rest = [part for part in parts if part is not last]
    other = [f"{part.run}: the weights differ" for part in rest if not part.same and not part.differing]
    return Replayed(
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
