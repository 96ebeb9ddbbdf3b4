"""The orders with which an owner changes a running search: their checks, and what they leave in its state."""

from __future__ import annotations

import json
from abc import abstractmethod
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

from msgspec import Struct

from ripieno.orchestrator.engine.core.engine_interfaces import Strategy
from ripieno.orchestrator.engine.core.messages import Json, Order
from ripieno.orchestrator.errors import OrderRefused
from ripieno.orchestrator.search.methods.given_configurations import complete_added_config
from ripieno.orchestrator.search.methods.searcher_adapter import find_replan
from ripieno.orchestrator.search.methods.searcher_interface import Searcher
from ripieno.orchestrator.search.methods.searchers.population_based_training import Pbt
from ripieno.orchestrator.search.strategy.trial_records import Trial
from ripieno.orchestrator.text_formatting import format_count

ORDER_TO_FINISH = "an order to finish"
STOPPED_BY_ORDER = "stopped by an order"
"""The reason for a search's end, and the cause of a single trial's."""

PLANNED_TRIALS = "planned_trials"
PLANNED_EPOCHS = "planned_epochs"
"""The metrics with a search's new total, once an order has changed it."""


class Steering(Struct, omit_defaults=True):
    """The effect of all orders so far.

    Attributes:
        sampled: The number of trials that the method chooses itself; None until an order changes the total.
        added: The added configurations, by their position among the run's own trials.
        stopped: The trials that must not run any further.
    """

    is_steered: bool = False
    is_finishing: bool = False
    skips_confirmation: bool = False
    budget_s: float | None = None
    sampled: int | None = None
    added: dict[int, dict[str, Json]] = {}
    stopped: list[int] = []

    @property
    def trials(self) -> int | None:
        return None if self.sampled is None else self.sampled + len(self.added)


class SteeredSearch(Strategy):
    """The base of the strategies that run a searcher's trials. It records orders, on which their next `ask` acts.

    Attributes:
        settings: A subclass of `SearchLimits`.
        _state: A struct with the field `steering`.
    """

    can_stop = True
    settings: Any
    searcher: Searcher
    _state: Any

    def steer(self, order: Order, now_s: float) -> str:
        match order.kind:
            case "finish":
                answer = self._finish(confirms=order.value)
            case "stop_trial":
                answer = self._stop_trial(order.value)
            case _ if not self._is_searching:
                raise OrderRefused("the search is already ending. To add trials afterwards, use search.extends")
            case "budget_s":
                answer = self._change_budget(order.value, now_s)
            case "trials":
                answer = self._change_trials(order.value)
            case "add":
                answer = self._add_trial(order.value)
        self.steering.is_steered = True
        return answer

    @property
    def steering(self) -> Steering:
        steering: Steering = self._state.steering
        return steering

    @property
    @abstractmethod
    def trials(self) -> Mapping[int, Trial]:
        """The trials so far, by number. Do not modify them."""

    @abstractmethod
    def list_active(self) -> Iterable[int]:
        """Return the trials that run, or wait for a worker."""

    @abstractmethod
    def is_paused(self, number: int) -> bool:
        """Return True if a trial that has ended may continue with another configuration."""

    @property
    @abstractmethod
    def _is_searching(self) -> bool:
        """False once the search has reached a limit, or has no trials left."""

    @abstractmethod
    def _measure_time_s(self, now_s: float) -> float:
        """Return the time that counts toward `budget_s`."""

    @abstractmethod
    def _has_result(self) -> bool:
        """Return True if some trial could be delivered now."""

    @abstractmethod
    def _can_stop_trial(self, number: int) -> bool:
        """Return True if a trial is running or paused. Raises OrderRefused."""

    def _restore_steering(self) -> None:
        """Pass the orders in a snapshot's state on to the settings and the searcher."""
        steering = self.steering
        if steering.budget_s is not None:
            self.settings = replace(self.settings, budget_s=steering.budget_s)
        if steering.sampled is not None:
            self._replan(steering.sampled, steering.added)

    def _withdraw(self, number: int) -> None:
        """End a stopped trial's segment, so that the searcher does not favor it."""
        if isinstance(self.searcher, Pbt):
            self.searcher.drop(number)
        else:
            self.searcher.failed(number)

    def _finish(self, *, confirms: bool) -> str:
        if not self._has_result():
            raise OrderRefused("no trial has a result yet, so there is no best one. Wait for one, or cancel the run")
        self.steering.is_finishing = True
        self.steering.skips_confirmation |= not confirms
        if self.settings.top and not self.steering.skips_confirmation:
            return "the search stops its trials, and finishes after it has confirmed the best ones (search.confirm)"
        return "the search stops its trials, and finishes with the best so far"

    def _stop_trial(self, number: int) -> str:
        if (trial := self.trials.get(number)) is None:
            known = f"The trials so far are 0 to {len(self.trials) - 1}" if self.trials else "None has started yet"
            raise OrderRefused(f"there is no trial {number}. {known}")
        if number in self.steering.stopped:
            raise OrderRefused(f"an earlier order has already stopped trial {number}")
        if not self._can_stop_trial(number):
            raise OrderRefused(f"trial {number} has already ended as {trial.status}. Name a running or paused trial")
        self.steering.stopped.append(number)
        return f"trial {number} stops, and keeps its results so far"

    def _change_budget(self, budget_s: float, now_s: float) -> str:
        spent_s = self._measure_time_s(now_s)
        if budget_s < spent_s:
            raise OrderRefused(
                f"the budget of {budget_s:g} s is below the {spent_s:,.1f} s that are already spent. Give a larger "
                "total, or finish the search"
            )
        self.steering.budget_s = budget_s
        self.settings = replace(self.settings, budget_s=budget_s)
        return f"the time budget is now {budget_s:g} s, of which {spent_s:,.0f} s are spent"

    def _change_trials(self, trials: int) -> str:
        steering = self.steering
        if trials < (claimed := self._count_claimed()):
            raise OrderRefused(
                f"the total of {format_count(trials, 'trials')} is below the {claimed:,} that were already started or "
                "added. Give a larger total, or finish the search"
            )
        steering.sampled = self._replan(trials - len(steering.added), steering.added)
        total = steering.sampled + len(steering.added)
        reason = ", because it has no more configurations to try" if total < trials else ""
        return f"the search now ends after {format_count(total, 'trials')}{reason}"

    def _add_trial(self, given: dict[str, Json]) -> str:
        steering = self.steering
        position = self._count_claimed()
        config = self._complete_config(given, position)
        added = {**steering.added, position: config}
        sampled = self.settings.scope.trials if steering.sampled is None else steering.sampled
        steering.sampled = self._replan(sampled, added)
        steering.added = added
        return f"trial {len(self.settings.earlier) + position} is added with {json.dumps(config, ensure_ascii=False)}"

    def _complete_config(self, given: dict[str, Json], position: int) -> dict[str, Json]:
        scope = self.settings.scope
        return complete_added_config(scope.space, given, f"{scope.seed} added {position}")

    def _count_claimed(self) -> int:
        """Count the run's own trials that have started, or were added and start next."""
        started = len(self.trials) - len(self.settings.earlier)
        return max(started, max(self.steering.added, default=-1) + 1)

    def _replan(self, sampled: int, added: Mapping[int, dict[str, Json]]) -> int:
        if (replan := find_replan(self.searcher)) is None:
            raise OrderRefused(
                f"the method {self.settings.method} plans its trials at the start, so it can neither change their "
                "number nor add one. Finish the search, or change its time budget"
            )
        return replan(sampled, added)
