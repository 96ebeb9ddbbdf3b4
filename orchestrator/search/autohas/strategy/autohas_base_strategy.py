"""The base of both AutoHAS strategies: rewards, and a result that comes from the final selection."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping
from math import exp, isfinite

from ripieno.orchestrator.engine.core.engine_interfaces import Strategy
from ripieno.orchestrator.engine.core.messages import Model, Order
from ripieno.orchestrator.errors import OrderRefused, RunFailed
from ripieno.orchestrator.search.autohas.chance_verdict import Verdict, judge_against_chance
from ripieno.orchestrator.search.autohas.strategy.model_cost_limits import ModelCosts
from ripieno.orchestrator.search.strategy.best_configuration_selection import FinalSelection, FinalSelectionSettings
from ripieno.orchestrator.search.strategy.checkpointed_trial_training import TrialPlan
from ripieno.orchestrator.search.strategy.trial_records import TrialTable

FORWARD_COST = 1 / 3  # cost of a forward pass relative to a training step
MAX_EXPONENT = 30.0  # upper bound on the argument of exp()


def compute_reward(metrics: Mapping[str, float], plan: TrialPlan, costs: ModelCosts) -> float | None:
    """Return the metric, or exp(-metric) if it is minimized, less the cost penalty. None if that is not finite."""
    if (value := plan.read_metric(metrics)) is None:
        return None
    reward = costs.penalize(value if plan.mode == "max" else exp(-max(value, -MAX_EXPONENT)), metrics)
    return reward if isfinite(reward) else None


class PolicySearch(Strategy):
    """A strategy that trains a policy, and then retrains its favorites."""

    can_stop = True
    has_supernet = False

    def steer(self, order: Order, now_s: float) -> str:
        if order.kind != "finish":
            raise OrderRefused("the method autohas trains one policy on a fixed plan, so it can only be finished early")
        if not order.value:
            raise OrderRefused("the method autohas produces its model by the confirmation, so it cannot skip that")
        self.stop()
        return "the search ends the training of its policy, and finishes after it has retrained the best candidates"

    @property
    @abstractmethod
    def final_selection(self) -> FinalSelection:
        """The final selection. It has no configurations until the policy updates end."""

    def judge_choice(self, plan: TrialPlan) -> Verdict | None:
        """Return the verdict on the scores that guided the policy, once the final selection and its check are done."""
        selection = self.final_selection
        if not selection.done or selection.chance_check is None:
            return None
        retrained = plan.to_metric(selection.confirmation.ranking()[0].score)
        return judge_against_chance(selection.chance_check, plan, retrained, is_supernet=self.has_supernet)

    def _refuse_arbitrary_choice(self, settings: FinalSelectionSettings) -> None:
        """Raise RunFailed if the choice was no better than chance. The run then still saves its models."""
        verdict = self.judge_choice(settings.plan)
        if verdict is not None and verdict.above_chance == "false":
            raise RunFailed(verdict.text)

    @property
    def finished(self) -> bool:
        return self.final_selection.done

    @property
    def model(self) -> Model | None:
        return self.final_selection.model

    @property
    def final_metrics(self) -> Mapping[str, float] | None:
        return self.final_selection.final_metrics

    @property
    def table(self) -> TrialTable:
        """The trials of the final retraining."""
        return self.final_selection.table
