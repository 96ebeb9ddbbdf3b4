"""Reading of an outcome log, safe while an engine writes it. What cannot be read is named, and the rest is returned."""

from __future__ import annotations

from collections.abc import Iterator
from math import inf
from pathlib import Path

import msgspec

from ripieno.orchestrator.engine.outcomes.outcome_log import BATCHES, TRIALS, Part, list_parts, read_part
from ripieno.orchestrator.engine.outcomes.outcome_records import (
    EngineStart,
    HandledBatch,
    TrialUpdate,
    merge_trial_updates,
)
from ripieno.orchestrator.engine.outcomes.record_encoding import PartCodec

_decode_trials = msgspec.msgpack.Decoder(TrialUpdate).decode


class OutcomeCursor:
    """A position in a log's event batches and engine starts, which leaves out the superseded ones.

    Args:
        since: Begin with the part that has the event batch after this one.

    Attributes:
        number: The event batches of the run up to this position.
        problems: A sentence for each gap so far.
    """

    def __init__(self, folder: Path, since: float = 0) -> None:
        self._folder = folder
        starts = ((part.serial, part.after) for part in list_parts(folder) if part.after <= since)
        self._serial, self.number = max(starts, default=(0, 0))
        self._count = 0  # the records read of the part `_serial`
        self._codec = PartCodec(self.number)
        self.problems: list[str] = []

    def is_superseded(self) -> bool:
        """Return whether a later engine has replaced records that were read. A new cursor must then start over."""
        return any(part.serial > self._serial and part.after < self.number for part in list_parts(self._folder))

    def read(self) -> Iterator[EngineStart | HandledBatch]:
        """Yield the records from this position to the present end. Cost: 10 µs per result, and one part's memory."""
        parts = [part for part in list_parts(self._folder) if part.serial >= self._serial]
        for part, last in zip(parts, _find_last_numbers(parts), strict=True):
            if part.serial > self._serial:
                self._serial = part.serial
                self._count = 0
                self._codec = PartCodec(part.after)
            if part.after <= last:
                yield from self._read_part(part, last)

    def _read_part(self, part: Part, last: float) -> Iterator[EngineStart | HandledBatch]:
        if part.after > self.number:
            self._note(f"the outcomes of event batches {self.number + 1:,} to {part.after:,} are missing")
            self.number = part.after
        encoded, problem = read_part(part, BATCHES)
        for data in encoded[self._count :]:
            try:
                record = self._codec.decode(data)
            except msgspec.DecodeError, KeyError:
                problem = f"{part.path} has a record that cannot be decoded"
                break
            if record.number > last:
                return
            self._count += 1
            self.number = record.number
            yield record
        if problem:
            self._note(problem)

    def _note(self, problem: str) -> None:
        if problem not in self.problems:
            self.problems.append(problem)


def _find_last_numbers(parts: list[Part]) -> list[float]:
    """Return for each part the last event batch that no later part supersedes."""
    numbers = [inf]
    for part in reversed(parts[1:]):
        numbers.append(min(numbers[-1], part.after))
    return numbers[::-1][: len(parts)]


def find_last_number(folder: Path) -> int:
    """Return the number of the last event batch that can be read. Cost: reads one part."""
    cursor = OutcomeCursor(folder, inf)
    for _ in cursor.read():
        pass
    return cursor.number


def read_trials(folder: Path) -> tuple[TrialUpdate, list[str]]:
    """Return the present state of all trials, and a sentence for each part with changes that cannot be read."""
    updates: list[TrialUpdate] = []
    problems = []
    parts = list_parts(folder)
    for part, earlier in zip(parts[::-1], [*parts[-2::-1], None], strict=False):
        encoded, problem = read_part(part, TRIALS)
        try:
            updates[:0] = found = [*map(_decode_trials, encoded)]
        except msgspec.DecodeError:
            found, problem = [], f"{part.path} has a record that cannot be decoded"
        problems += [problem] if problem else []
        if any(update.is_whole for update in found):
            break
        if part.after and part.serial > (earlier.serial if earlier else 0) + 1:
            problems.append(f"{folder} lacks the part before {part.path.name}")
    return merge_trial_updates(updates), problems
