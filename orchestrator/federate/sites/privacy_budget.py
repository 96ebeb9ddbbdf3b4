"""A site's own count of its DP-SGD steps, across runs and restarts."""

from __future__ import annotations

import fcntl
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Literal, NamedTuple
from zlib import crc32

import msgspec

from ripieno.orchestrator.engine.storage.safe_file_writes import read_file, write_durably
from ripieno.orchestrator.federate.sites.site_errors import Refusal
from ripieno.trainers.training.privacy_accounting import compute_epsilon
from ripieno.trainers.weights.privacy_loss_metadata import PrivacyEvent

BUDGET_FILE = "budget.json"


class PrivacyLimit(NamedTuple):
    """The owner's bound on ε at `delta`. It includes the training `before`, which the site has not counted."""

    epsilon: float
    delta: float
    before: tuple[PrivacyEvent, ...] = ()

    def compute_spent(self, events: Sequence[PrivacyEvent]) -> float:
        """Return ε after these events. Raises AccountantMissing."""
        return compute_epsilon(1.0, 0, 1.0, self.delta, (*self.before, *events))


class _StoredBudget(msgspec.Struct):
    format: Literal[1]
    events: list[PrivacyEvent]
    checksum: int


class PrivacyBudget:
    """The budget file in a site's state folder. Processes that share the folder share the budget.

    Without a `limit`, steps are only counted. Every method raises Refusal for a damaged file, and OSError.
    """

    def __init__(self, folder: Path, limit: PrivacyLimit | None) -> None:
        self._file = folder / BUDGET_FILE
        self.limit = limit

    def create(self) -> None:
        """Start an unspent budget. Raises Refusal if steps are already counted."""
        with self._lock():
            if self._file.exists() and self.read_events():
                raise Refusal("the site already has a privacy budget", f"Remove --new-budget to use {self._file}")
            self._write([])

    def charge(self, event: PrivacyEvent) -> None:
        """Count steps durably, before they are taken. Raises Refusal, and counts nothing, if they exceed the limit."""
        with self._lock():
            events = _combine([*self.read_events(), event])
            if self.limit and not (spent := self.limit.compute_spent(events)) <= self.limit.epsilon:
                raise Refusal(
                    "the site's privacy budget is spent",
                    f"This round would raise epsilon to {spent:.3g}, above the limit of {self.limit.epsilon:g}",
                )
            self._write(events)

    def describe(self) -> str:
        """Return a line with what is spent, or "" if there is neither a limit nor a step."""
        events = self.read_events()
        steps = f"{sum(event.times for event in events):,} DP-SGD steps"
        if self.limit is None:
            return f"privacy budget: {steps} counted, without a limit" if events else ""
        spent = self.limit.compute_spent(events)
        return f"privacy budget: epsilon {spent:.3g} of {self.limit.epsilon:g} at delta {self.limit.delta:g}, {steps}"

    def read_events(self) -> list[PrivacyEvent]:
        """Return the counted steps. Raises Refusal if a limit is set and the file is missing."""
        try:
            stored = msgspec.json.decode(read_file(self._file), type=_StoredBudget)
        except FileNotFoundError:
            if self.limit is None:
                return []
            raise Refusal(
                "the site's budget file is missing",
                f"Restore {self._file}, or give its folder as --state. If these records have never been trained on, "
                "join once with --new-budget",
            ) from None
        except msgspec.MsgspecError, UnicodeError:
            stored = None
        if stored is None or stored.checksum != _compute_checksum(stored.events):
            raise Refusal(
                "the site's budget file is damaged",
                f"Restore {self._file}. Otherwise delete it, copy the `charged` steps of sent.jsonl to "
                "federate.local.privacy.before in the accepted spec, and join once with --new-budget",
            )
        return stored.events

    def _write(self, events: list[PrivacyEvent]) -> None:
        write_durably(self._file, [msgspec.json.encode(_StoredBudget(1, events, _compute_checksum(events)))])

    @contextmanager
    def _lock(self) -> Iterator[None]:
        with self._file.with_suffix(".lock").open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield


def _combine(events: Sequence[PrivacyEvent]) -> list[PrivacyEvent]:
    steps = Counter[tuple[float, float]]()
    for event in events:
        steps[event.part, event.noise_multiplier] += event.times
    return [PrivacyEvent(float(part), times, float(noise)) for (part, noise), times in steps.items()]


def _compute_checksum(events: Sequence[PrivacyEvent]) -> int:
    return crc32(repr([tuple(event) for event in events]).encode())
