"""Detection of a silent command, and collection of its stacks. The core sees none of these work items."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf

import msgspec

from ripieno._shared.warning_kinds import Warn
from ripieno.cluster.stack_dumps import ProcessStack
from ripieno.cluster.text_sanitizing import sanitize_text
from ripieno.orchestrator.engine.core.messages import LEASE, NO_TIMEOUT_S, Assignment, Counts, Event, Json, Result, Work
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.worker_pools.stack_reports import compare_ranks, save_report
from ripieno.orchestrator.text_formatting import format_duration

PROBE = "probe"
"""Asks a command's worker for the metric SILENCE and, with the parameter `stacks`, for a report of `ProcessStack`s."""

SILENCE = "silence_s"

UNSAVED = "unsaved_s"
"""A further metric of PROBE: the age of the latest checkpoint that the command has reported."""

END_HUNG = "end_hung"
"""Ends the COMMAND with the same parameter `start`, with the cause HUNG and the parameter `message`."""

CHECK_S = 0.5
RECHECK_S = 10.0
"""Longest interval at which a silent command is checked for new output, and a submitted one for checkpoints."""

ANSWER_S = 15.0
"""Time after which the stacks are saved without those of a node that does not answer."""


@dataclass(slots=True)
class _Probe:
    """One question to all nodes. `awaited` has the workers that have not answered, by attempt."""

    sent_s: float
    has_stacks: bool
    is_requested: bool
    awaited: dict[int, str]
    processes: dict[str, list[ProcessStack]] = field(default_factory=dict)


class HangDetector:
    """Saves a command's stacks after a silence of all its nodes, or when `RunFolder.stacks_request` appears.

    Args:
        limit_s: The silence that counts as a hang, or None.
        ends_hung: Also end a command that hangs.
        alert: Called with a message once for each hang, and with "" when it is over.

    Attributes:
        on_answer: If it is set, the nodes are asked regularly, and it gets each answer.
    """

    def __init__(
        self, files: RunFolder, limit_s: float | None, alert: Callable[[str], None], *, ends_hung: bool
    ) -> None:
        self._files = files
        self._limit_s = limit_s or inf
        self._alert = alert
        self._ends_hung = ends_hung
        self._start: Json = None  # the number of the running start
        self._alive_s = 0.0  # the latest known sign of life
        self._probed_s = -inf
        self._is_hung = False
        self._probe: _Probe | None = None
        self._attempts = set[int]()  # of unanswered work items
        self.next_check_s = 0.0
        self.on_answer: Callable[[Result], None] | None = None

    def note_result(self, work: Work, result: Result) -> None:
        """Count the steps that a rank reports as a sign of life."""
        if work.kind == LEASE and result.report:
            self._note_life(result.received_s)

    def take(self, event: Event) -> bool:
        """Take an event if it answers one of this object's work items, and return whether it does."""
        if not isinstance(event, Result) or event.attempt not in self._attempts:
            return False
        self._attempts.remove(event.attempt)
        if self._probe is not None and self._probe.awaited.pop(event.attempt, ""):
            silence_s = event.metrics.get(SILENCE, 0.0)
            if silence_s < self._limit_s:
                self._note_life(event.received_s - silence_s)
            if self.on_answer is not None:
                self.on_answer(event)
            if event.report:
                self._probe.processes[event.worker] = msgspec.msgpack.decode(event.report, type=list[ProcessStack])
        return True

    def check(self, now_s: float, commands: Sequence[Assignment], attempts: Iterator[int]) -> list[Assignment]:
        """Return the work items that are due, given the running COMMANDs. Call it at `next_check_s`."""
        self.next_check_s = now_s + CHECK_S
        start = commands[0].work.params["start"] if commands else None
        if start != self._start:
            self._start = start
            self._probe = None
            self._note_life(now_s)
        if not commands:
            self._remove_request()
            return []
        is_confirmed = False
        if (probe := self._probe) is not None:
            if probe.awaited and now_s < probe.sent_s + ANSWER_S:
                return []
            self._probe = None
            self._probed_s = probe.sent_s
            is_confirmed = not self._is_hung and probe.sent_s >= self._alive_s + self._limit_s
            if probe.has_stacks:
                message = self._report(probe, is_hung=is_confirmed)
                if is_confirmed and self._ends_hung:
                    return self._make_items(END_HUNG, {"start": start, "message": message}, commands, attempts)
                return []
        is_requested = self._is_requested()
        has_stacks = is_requested or is_confirmed
        due_s = self._probed_s + min(RECHECK_S, self._limit_s / 4) if self._is_hung else self._alive_s + self._limit_s
        if self.on_answer is not None:
            due_s = min(due_s, self._probed_s + RECHECK_S)
        if not has_stacks and now_s < due_s:
            return []
        items = self._make_items(PROBE, {"stacks": has_stacks}, commands, attempts)
        self._probe = _Probe(now_s, has_stacks, is_requested, {item.attempt: item.worker for item in items})
        return items

    def _make_items(
        self, kind: str, params: Mapping[str, Json], commands: Sequence[Assignment], attempts: Iterator[int]
    ) -> list[Assignment]:
        items = []
        for command, worker, _ in commands:
            work = Work(command.id, 0, kind, {}, params, command.place, Counts.BACKGROUND, timeout_s=NO_TIMEOUT_S)
            items.append(Assignment(work, worker, next(attempts)))
        self._attempts.update(item.attempt for item in items)
        return items

    def _note_life(self, time_s: float) -> None:
        self._alive_s = max(self._alive_s, time_s)
        if self._is_hung:
            self._is_hung = False
            self._alert("")

    def _report(self, probe: _Probe, *, is_hung: bool) -> str:
        """Save the stacks, announce a hang, and return the finding."""
        processes = [process for worker in sorted(probe.processes) for process in probe.processes[worker]]
        message = sanitize_text(compare_ranks(processes))
        if probe.awaited:
            message += f"; {', '.join(probe.awaited.values())} did not answer"
        if is_hung:
            message = f"the command has printed nothing for {format_duration(self._limit_s)} and may hang; {message}"
        advice = f"`ripieno stacks {self._files.run}` shows all stacks"
        try:
            advice += f", and they are saved in {save_report(self._files, message, processes)}"
        except OSError as error:
            Warn.DELAYED.emit("not_written", what="the command's stacks", error=str(error))
        if probe.is_requested:
            self._remove_request()
        if is_hung:
            self._is_hung = True
            Warn.WAITING.emit("command_silent", message=message, so=advice)
            self._alert(message)
        return message

    def _is_requested(self) -> bool:
        with suppress(OSError):
            return self._files.stacks_request.exists()
        return False

    def _remove_request(self) -> None:
        with suppress(OSError):
            self._files.stacks_request.unlink()
