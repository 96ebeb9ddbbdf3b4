"""Steady-state variant of Optuna's NSGA-II, which chooses parents from all finished trials."""

from __future__ import annotations

from optuna import Study
from optuna.samplers import NSGAIISampler
from optuna.trial import FrozenTrial, TrialState


class SteadyStateNsga2(NSGAIISampler):
    """Treats every new trial as generation 1, with all finished trials as its parent population."""

    def get_trial_generation(self, study: Study, trial: FrozenTrial) -> int:
        return 1

    def get_population(self, study: Study, generation: int) -> list[FrozenTrial]:
        return study.get_trials(deepcopy=False, states=[TrialState.COMPLETE])
