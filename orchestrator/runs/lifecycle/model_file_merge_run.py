"""A merge of files as a run. The engine streams it into the run folder, without a task or workers."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping, Sequence

from ripieno.orchestrator.engine.core.engine_interfaces import Observer
from ripieno.orchestrator.engine.core.messages import Actions, EventBatch, Row
from ripieno.orchestrator.engine.storage.safe_file_writes import write_durably
from ripieno.orchestrator.merge.results.tables import find_source_lineage
from ripieno.orchestrator.merge.streaming_merge_plan import build_merge_plan, compute_merge_digest, get_file_digests
from ripieno.orchestrator.runs.lifecycle.final_status_reporting import RunEnd
from ripieno.orchestrator.runs.lifecycle.run_storage_handles import OpenRun
from ripieno.orchestrator.runs.lifecycle.stop_signal import Stop
from ripieno.orchestrator.runs.verb_registry import Results, get_verb
from ripieno.orchestrator.runtime.strategy.progress_bar_goal import Goal
from ripieno.trainers.errors import TrainersError
from ripieno.trainers.merging import merge_to_folder
from ripieno.trainers.merging.io.shard_writer import MANIFEST, Interrupted

PROGRESS_INTERVAL_S = 0.5


def merge_files(run: OpenRun, watching: Sequence[Observer], stop: Stop) -> tuple[RunEnd, Mapping[str, str]]:
    """Merge into `files.merged`, resuming after the last complete shard.

    Returns:
        The end state, and the SHA-256 of each weights file by its path in the run folder.
    """
    files, progress = run.files, MergeProgress(get_verb(run.spec).goal(run.spec), watching, stop)
    try:
        manifest = merge_to_folder(build_merge_plan(run.spec), files.merged, seen=progress.report)
    except Interrupted:
        return RunEnd("interrupted"), {}
    except TrainersError as error:
        return RunEnd("failed", str(error)), {}
    files.results.mkdir(exist_ok=True)
    write_durably(files.results / MANIFEST, [json.dumps(manifest, indent=1).encode()])
    lineage, tensors = find_source_lineage(run), list(manifest["tensors"].values())
    rows = [("tensors", ", ".join(f"{tensors.count(origin):,} {origin}" for origin in dict.fromkeys(tensors)))]
    results = Results(tags=lineage.tags, rows=rows, parents=lineage.parents)
    digests = {f"{files.merged.name}/{name}": digest for name, digest in get_file_digests(manifest).items()}
    return RunEnd("done", weights_sha256=compute_merge_digest(manifest), results=results), digests


class MergeProgress:
    """Reports merge progress to observers and interrupts the merge when the stop signal is set."""

    def __init__(self, goal: Goal, watching: Sequence[Observer], stop: Stop) -> None:
        self._goal, self._observer, self._stop = goal, watching, stop
        self._started_s = time.monotonic()
        self._reported_s = 0.0

    def report(self, share: float) -> None:
        """Report the completed fraction, from 0 to 1. Raises Interrupted."""
        if self._stop():
            raise Interrupted
        now_s = time.monotonic() - self._started_s
        if share == 1 or now_s - self._reported_s >= PROGRESS_INTERVAL_S:
            self._reported_s = now_s
            done = share * self._goal.total
            for observer in self._observer:
                observer.observe(EventBatch(now_s, ()), Actions(rows=[Row(round(done), {self._goal.metric: done})]))
