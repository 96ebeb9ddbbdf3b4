"""The limits that end a search over a Task, function or command."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import inf, sqrt

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.search.methods.searcher_interface import Scope
from ripieno.orchestrator.search.strategy.trial_records import Status, Trial, count_causes

MIN_JUDGED = 10  # trials from which a majority of failures fails the search
SIGMAS = 3.0  # standard deviations by which failures must exceed half of the trials before the search is over

BUDGET_USED = "budget_used"
"""A metric: the largest used share of any budget, in percent."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SearchLimits:
    """The limits.

    Attributes:
        budget_s: Wall-clock budget since the search began, > 0.
        budget_steps: Budget of steps over all trials, > 0.
        budget_gpu_s: Budget of GPU-seconds over all trials, > 0.
        gpus: GPUs per worker.
        patience: Stop after this many trials without improvement; 0 never stops.
        may_fail: Number of trials that may fail before the run does.
        needs_majority: The run fails if most trials do.
        earlier: The trials of the search that this one extends. They count toward no limit.
        method, scope: The searcher's name and inputs, against which orders are checked.
        seed_names: The parameters over whose values a configuration's scores are averaged.
    """

    budget_s: float = inf
    budget_steps: float = inf
    budget_gpu_s: float = inf
    gpus: float = 0.0
    patience: int = 0
    may_fail: float = inf
    needs_majority: bool = False
    earlier: Sequence[Trial] = ()
    method: str = ""
    scope: Scope | None = None
    seed_names: Sequence[str] = ()

    def find_spent_budget(self, seconds: float, steps: float, gpu_s: float) -> str:
        """Describe the first budget that is used up, or return ""."""
        budgets = (
            (seconds, self.budget_s, "s"),
            (steps, self.budget_steps, "steps"),
            (gpu_s, self.budget_gpu_s, "GPU-seconds"),
        )
        return next((f"its budget of {budget:g} {unit}" for used, budget, unit in budgets if used >= budget), "")

    def measure_use(self, seconds: float, steps: float, gpu_s: float) -> dict[str, float]:
        """Return the metric BUDGET_USED, if there is a budget."""
        share = max(seconds / self.budget_s, steps / self.budget_steps, gpu_s / self.budget_gpu_s)
        return {BUDGET_USED: min(100.0, round(100 * share, 1))} if share else {}

    def check_failure(self, failed: int, number: int, cause: str, traceback: str) -> None:
        """Raise RunFailed if the failure of trial `number` was one too many."""
        if failed > self.may_fail:
            reason = (
                f"{failed} trials failed, more than search.max_failed_trials = {self.may_fail:g}; "
                "fix the error or raise this limit"
            )
            raise RunFailed(f"{reason}; trial {number}: {cause}", traceback=traceback)

    def check_majority(
        self, failures: int, trials: Mapping[int, Trial], traceback: str, *, is_over: bool = False
    ) -> None:
        """Raise RunFailed if most trials have failed. Running ones count as successes, because failures come sooner."""
        started = len(trials) - len(self.earlier)
        if not self.needs_majority or failures <= started / 2:
            return
        own = list(trials.values())[len(self.earlier) :]
        failed = sum(trial.status is Status.FAILED for trial in own)  # with pbt, a trial can recover
        margin = 0.0 if is_over else SIGMAS * sqrt(started) / 2
        if (started >= MIN_JUDGED and failed > started / 2 + margin) or (is_over and failed == started):
            causes = "; ".join(count_causes(own, (Status.FAILED,))).rstrip(".")
            raise RunFailed(
                f"{failed} of {started} trials failed: {causes}. Fix the error. If failures are expected, start a "
                "search without search.fail_early",
                traceback=traceback,
            )


def warn_of_failed_majority(statuses: Sequence[str]) -> list[tuple[str, str]]:
    """Return a row for the summary if most trials have failed but some have not."""
    failed = statuses.count(Status.FAILED)
    if not len(statuses) / 2 < failed < len(statuses):
        return []
    advice = "To end such a search as a failure, set search.fail_early"
    return [
        Warn.RECOVERED.row(
            f"{failed:,} of {len(statuses):,} trials failed, so the result is the best of the rest. {advice}"
        )
    ]
