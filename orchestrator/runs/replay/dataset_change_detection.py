"""Detection of changes to a task's or objective's data since a run's workers read it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from itertools import starmap
from math import inf, isclose
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from ripieno.orchestrator.engine.core import Core
from ripieno.orchestrator.engine.core.messages import (
    AGGREGATOR,
    NO_ACTIONS,
    WORKER,
    Actions,
    EventBatch,
    Place,
    Result,
    Work,
)
from ripieno.orchestrator.engine.core.retry_policy import FINGERPRINT, FINGERPRINT_TOLERANCE
from ripieno.orchestrator.engine.storage.data_record import (
    CHANGED_FILE,
    COMPARE_DATA,
    DATA_RECORD,
    MAX_FILES,
    MISSING_FILE,
    REPLACED_FILE,
    Entry,
    FileVersion,
    Refusal,
    SplitFingerprint,
    encode_entries,
    read_entries,
)
from ripieno.orchestrator.engine.storage.safe_file_writes import write_durably
from ripieno.orchestrator.errors import DataChanged, RunFailed, describe_changed_data
from ripieno.orchestrator.spec import Spec

if TYPE_CHECKING:
    from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask

READ_S = 1.0
"""Interval at which a run looks for new digests from its workers."""


def find_changed_splits(core: Core, local: LocalTask) -> list[str]:
    """Return the splits whose fingerprint (size and a few samples) has changed. Unreadable splits are skipped.

    Cost: loads the splits that the run's last workers read.
    """
    from ripieno.trainers import Split

    changed = []
    for metric, by_worker in sorted(core.state.failure_tracker.fingerprints.items()):
        split = metric.removeprefix(FINGERPRINT)
        now = local.fingerprint_split(Split(split)).get(metric) if by_worker else None
        if now is not None and _differs(now, by_worker.values()):
            changed.append(split)
    return changed


class DataWatch:
    """Keeps a run on the data that it has begun with. As an observer, it ends a run whose workers read other data.

    Create it before the run's workers start, because it rewrites the record to which they add.

    Args:
        run: The name by which the run is resumed. For a stage, it is its chain's.
    """

    def __init__(self, spec: Spec, folder: Path, core: Core, *, run: str, is_resumed: bool) -> None:
        self._run = run
        self._spec, self._folder, self._core = spec, folder, core
        self._files: dict[str, FileVersion] = {}
        self._splits: dict[str, float] = {}
        self._read_s, self._prepared_s, self._offset = -inf, -inf, 0
        tracker = core.state.failure_tracker
        has_not_trained = (spec.train or spec.federate) and not spec.search and not tracker.quorum_met
        if is_resumed and not (spec.allow_changed_data or has_not_trained):
            self._take_entries()
            for metric, by_worker in tracker.fingerprints.items():  # the runs of earlier releases have only these
                for value in by_worker.values():
                    self._splits.setdefault(metric.removeprefix(FINGERPRINT), value)
        self._unchecked = set(self._splits)
        self._inherited = len(self._files) + len(self._splits)
        if is_resumed and spec.records_data:
            splits = starmap(SplitFingerprint, self._splits.items())
            write_durably(folder / DATA_RECORD, [data := encode_entries(self._files.values()) + encode_entries(splits)])
            self._offset = len(data)

    def require_same_data(self, execute: Callable[[Work], Mapping[str, float]]) -> None:
        """Have a worker compare its data with the record. Raises DataChanged.

        Args:
            execute: Runs a work item and returns its metrics. If there are none, only `observe` compares the data.
        """
        files = [*self._files.values()]
        splits = [] if self._spec.previous else sorted(self._splits)  # such data may need the worker's preparation
        if not (files or splits):
            return
        place = Place(role=AGGREGATOR if self._spec.served else WORKER)
        metrics = execute(Work(0, 0, COMPARE_DATA, {}, {"files": msgspec.to_builtins(files), "splits": splits}, place))
        changed = [file.name for number, file in enumerate(files) if f"{CHANGED_FILE}{number}" in metrics]
        replaced = (file.name for number, file in enumerate(files) if f"{REPLACED_FILE}{number}" in metrics)
        changed = changed or [f"{name} (the task now reads another file)" for name in replaced]
        if not changed and (samples := self._list_changed_splits(metrics)):  # alone, a missing file may be a cache
            changed = [file.name for number, file in enumerate(files) if f"{MISSING_FILE}{number}" in metrics]
            changed += map(_name_samples, samples)
        if changed:
            raise self._refuse(changed)
        self._unchecked -= {split for split in splits if f"{FINGERPRINT}{split}" in metrics}

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        """Raises RunFailed, or DataChanged if the data have changed before a resume."""
        if actions is NO_ACTIONS or not self._spec.records_data:
            return
        prepared = [event.metrics for event in batch.events if isinstance(event, Result) and event.work_id < 0]
        self._prepared_s = batch.now_s if prepared else self._prepared_s  # digests come by another connection
        if self._prepared_s + READ_S < batch.now_s < self._read_s + READ_S and not self._core.finished:
            return
        self._read_s, changed = batch.now_s, self._take_entries()
        for metrics in prepared:
            splits = self._list_changed_splits(metrics)
            if self._unchecked.intersection(splits):
                raise self._refuse(changed or map(_name_samples, splits))
            changed = changed or [*map(_name_samples, splits)]
            self._record_fingerprints(metrics)
        if changed and not self._spec.allow_changed_data:
            raise RunFailed(describe_changed_data(self._run, changed, "changed during the run, or differ by host"))

    def _refuse(self, changed: Iterable[str]) -> DataChanged:
        self._append([Refusal(self._inherited)])
        return DataChanged(self._run, tuple(changed))

    def _append(self, entries: Iterable[Entry]) -> None:
        with suppress(OSError), (self._folder / DATA_RECORD).open("ab") as file:  # the journal reports a full disk
            file.write(encode_entries(entries))

    def _take_entries(self) -> list[str]:
        """Keep the first entry of each name, and return the files that a later one contradicts."""
        entries, self._offset = read_entries(self._folder, self._offset)
        changed = []
        for entry in entries:
            if isinstance(entry, SplitFingerprint):
                self._splits.setdefault(entry.name, entry.value)
            elif entry.name in self._files:
                changed += [entry.name] * entry.differs_from(self._files[entry.name])
            elif len(self._files) < MAX_FILES:
                self._files[entry.name] = entry
        return [*dict.fromkeys(changed)]

    def _list_changed_splits(self, metrics: Mapping[str, float]) -> list[str]:
        found = {split: metrics.get(f"{FINGERPRINT}{split}") for split in self._splits}
        return [split for split, now in found.items() if now is not None and _differs(now, [self._splits[split]])]

    def _record_fingerprints(self, metrics: Mapping[str, float]) -> None:
        found = {name.removeprefix(FINGERPRINT): metrics[name] for name in metrics if name.startswith(FINGERPRINT)}
        self._unchecked -= found.keys()
        if new := {split: value for split, value in found.items() if split not in self._splits}:
            self._splits |= new
            self._append(starmap(SplitFingerprint, new.items()))


def _name_samples(split: str) -> str:
    return f"the {split} samples"


def _differs(fingerprint: float, recorded: Iterable[float]) -> bool:
    return not any(isclose(fingerprint, earlier, rel_tol=FINGERPRINT_TOLERANCE) for earlier in recorded)
