"""What a failed attempt leads to: one table, what follows from it for the work, and the patterns that end a run."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from math import inf, isclose
from typing import NamedTuple

from msgspec import Struct

from orchestrator.core.placement import Attempt
from orchestrator.core.records import ANY, CONTROL, PREPARE, Cause, Counts, Failure


class Rule(NamedTuple):
    attempts: float  # how often one work may fail with this cause
    elsewhere: bool  # not where it failed
    hopeless: str = ""  # why the run ends once this is the latest that each present worker had to say, if it does


RULES: Mapping[Cause, Rule] = {
    Cause.LOST_WORKER: Rule(3, elsewhere=True),
    Cause.LOST_NODE: Rule(3, elsewhere=True),
    Cause.PREEMPTED: Rule(inf, elsewhere=True),
    Cause.TIMEOUT: Rule(2, elsewhere=False),
    Cause.USER_ERROR: Rule(2, True, "every present worker raised {}"),
    Cause.OUT_OF_MEMORY: Rule(1, True, "every present worker ran out of memory ({}): give them less at a time"),
    Cause.NON_FINITE: Rule(1, True, "every present worker returned NaN or Inf: {}"),
    Cause.BAD_REPLY: Rule(2, elsewhere=True),
    Cause.UNFIT: Rule(1, elsewhere=False),
    Cause.CANCELLED: Rule(1, elsewhere=False),
    Cause.SILENT: Rule(1, elsewhere=True),
    Cause.NETWORK: Rule(1, elsewhere=True),
}
"""Work pinned to a worker cannot go elsewhere: where `elsewhere` holds it is told as failed at once."""

# of NON_FINITE, while no learning rate has had a part in it
FROM_THE_START = "every present worker returned NaN or Inf before the first step: look at the data and the loss. {}"
LIKENESS = "likeness."  # begins a figure that is to be the same for all who have it
ROUNDING = 1e-5  # of such a figure, by machine
UNLIKE = (
    "{} and {} do not find the same {} samples: every process must, in the same order. Sort what a folder lists, bring "
    "all copies up to date, and take no numbers from anything that differs by process or machine"
)


def verdict(attempt: Attempt, failure: Failure) -> Attempt | str | None:
    """The next attempt; or why the run must end, which needs this work; or None: it is given up, and told as failed."""
    work, rule = attempt.work, RULES[failure.cause]
    failures = (*attempt.failures, (failure.cause, failure.message))
    often = sum(cause == failure.cause for cause, _ in failures) >= rule.attempts
    if not often and work.counts not in CONTROL and not (rule.elsewhere and work.place.worker):
        return Attempt(work, attempt.number + 1, attempt.worker if rule.elsewhere else ANY, failures)
    if work.counts is Counts.REQUIRED:
        return f"{work.kind} {work.id} failed for good: {failure.cause}: {failure.message}"
    return None


class Troubles(Struct):
    """What a retry would only repeat.

    independent: each piece of work has settings of its own, so that what it fails of says nothing of the others.
    """

    independent: bool = False
    last_error: str = ""  # message of the latest USER_ERROR, if no work succeeded since
    latest: dict[str, tuple[str, str]] = {}  # worker -> hopeless cause for which its latest work failed, and error
    likenesses: dict[str, dict[str, float]] = {}  # figure -> what those who are there have said
    begun: bool = False  # a round's quorum has been met

    def succeeded(self, worker: str) -> None:
        self.last_error = ""
        self.latest.pop(worker, None)

    def left(self, worker: str) -> None:
        self.latest.pop(worker, None)
        for known in self.likenesses.values():
            known.pop(worker, None)  # when it is back it may have been mended

    def stalled(self) -> str:
        """Why nobody is asked any more, if it is because of failures, or ""."""
        failed = ", ".join(f"{worker} ({cause})" for worker, (cause, _) in self.latest.items())
        return f"no worker is left to ask: the latest work of these failed: {failed}" if failed else ""

    def failed(self, flight: Attempt, failure: Failure, alike: Collection[str]) -> str:
        """Why the run must end now, or "". alike: who might do it instead."""
        work, cause, message = flight.work, failure.cause, failure.message
        if self.independent and work.kind != PREPARE and work.counts is not Counts.REQUIRED:
            return ""
        if cause is Cause.USER_ERROR and work.kind != PREPARE:  # one worker that cannot get ready proves nothing
            if (cause, message) in flight.failures:
                return f"{work.kind} {work.id} raised {message} on two workers"
            if message == self.last_error:
                return f"two pieces of work in a row raised {message}"
            self.last_error = message
        if not RULES[cause].hopeless:
            return ""
        said = self.latest[flight.worker] = (cause, message if cause is Cause.USER_ERROR else "")
        if any(self.latest.get(worker) != said for worker in alike):
            return ""
        return (FROM_THE_START if cause is Cause.NON_FINITE and not self.begun else RULES[cause].hopeless).format(
            message
        )

    def unlike(self, worker: str, figures: Mapping[str, float]) -> str:
        """Of figures that should be the same in all processes, how one is not, or ""."""
        for name in figures:
            if name.startswith(LIKENESS):
                known = self.likenesses.setdefault(name, {})
                known[worker] = figures[name]
                other, theirs = next(iter(known.items()))
                if not isclose(figures[name], theirs, rel_tol=ROUNDING):
                    return UNLIKE.format(worker, other, name.removeprefix(LIKENESS))
        return ""
