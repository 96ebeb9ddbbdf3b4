"""Hyperparameter importances, computed by Optuna."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import ceil
from typing import NamedTuple

import optuna

from ripieno.orchestrator.searching.optuna_adapter import build_study, silence_optuna
from ripieno.orchestrator.searching.search_space import Choice, Config, Domain, Float, Parameter, Space
from ripieno.orchestrator.searching.searcher_interface import TrialRecord

MIN_TRIALS = 10  # finished trials needed for an estimate
FANOVA_TRIALS, TREES = 100, 16  # fANOVA's cost is quadratic: 300 trials and 64 trees take seconds


class Importance(NamedTuple):
    """A parameter's importance for reaching the top tenth (`best`) and for the score in general (`overall`)."""

    best: float
    overall: float


@silence_optuna()
def compute_importances(space: Space, history: Sequence[TrialRecord]) -> Mapping[str, Importance]:
    """Compute the importance of each unconditional parameter. They sum to 1 and are sorted by `best`.

    The result is empty if too few trials have finished or all scores are equal.
    Source: Watanabe et al. 2023, arXiv:2304.10255 (PED-ANOVA); Hutter et al. 2014 (fANOVA); optuna.importance. Ours:
        fANOVA sees log ranges on a log scale.
    Cost: half a second, mostly for fANOVA, which uses at most `FANOVA_TRIALS` trials.
    """
    scored = [record for record in history if record.score is not None]
    if len(scored) < MIN_TRIALS or len({record.score for record in scored}) == 1:
        return {}
    best = _evaluate_importances(optuna.importance.PedAnovaImportanceEvaluator(), space, scored)
    unit_space = Space(
        tuple(Parameter(parameter.name, _normalize_domain(parameter.domain)) for parameter in space.parameters)
    )
    spread = scored[:: ceil(len(scored) / FANOVA_TRIALS)]
    overall = _evaluate_importances(
        optuna.importance.FanovaImportanceEvaluator(n_trees=TREES, seed=0),
        unit_space,
        [record._replace(config=_normalize_config(space, record.config)) for record in spread],
    )
    return {name: Importance(share, overall[name]) for name, share in best.items()}


def _evaluate_importances(
    evaluator: optuna.importance.BaseImportanceEvaluator, space: Space, history: Sequence[TrialRecord]
) -> Mapping[str, float]:
    names = [parameter.name for parameter in space.parameters]
    shares = optuna.importance.get_param_importances(build_study(space, history), evaluator=evaluator, params=names)
    return {name: float(share) for name, share in shares.items()}


def _normalize_domain(domain: Domain) -> Domain:
    return Choice.of(*range(len(domain.options))) if isinstance(domain, Choice) else Float(0.0, 1.0)


def _normalize_config(space: Space, config: Config) -> Config:
    """Map each value to its position in its range, from 0 to 1, and each option to its index."""
    return {
        name: domain.index(config[name]) if isinstance(domain, Choice) else domain.place(config[name])
        for name, domain in ((parameter.name, parameter.domain) for parameter in space.parameters)
    }
