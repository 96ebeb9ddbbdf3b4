"""Hyperparameter importances, computed by Optuna."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import median_low
from typing import NamedTuple

import optuna

from ripieno.orchestrator.engine.spaces.search_space import Choice, Float, Parameter, Space
from ripieno.orchestrator.search.methods.optuna_adapter import build_study, silence_optuna
from ripieno.orchestrator.search.methods.searcher_interface import TrialRecord

MIN_TRIALS = 10  # finished trials needed for an estimate
TREES, DEPTH = 16, 7  # fANOVA's cost is quadratic in the number of leaves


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
    Cost: about 5 s for 10,000 trials of two parameters, and 13 s for 100,000.
    """
    scored = [record for record in history if record.score is not None]
    if not space.parameters or len(scored) < MIN_TRIALS or len({record.score for record in scored}) == 1:
        return {}
    if len(space.parameters) == 1:  # fANOVA would import scikit-learn, which takes two seconds
        return {space.parameters[0].name: Importance(1.0, 1.0)}
    best = _evaluate_importances(optuna.importance.PedAnovaImportanceEvaluator(), space, scored)
    positions = {parameter.name: _list_positions(parameter, scored) for parameter in space.parameters}
    overall = _evaluate_importances(
        optuna.importance.FanovaImportanceEvaluator(n_trees=TREES, max_depth=DEPTH, seed=0),
        Space(tuple(Parameter(name, Float(0.0, 1.0)) for name in positions)),
        [TrialRecord({name: positions[name][n] for name in positions}, item.score) for n, item in enumerate(scored)],
    )
    return {name: Importance(share, overall[name]) for name, share in best.items()}


def _evaluate_importances(
    evaluator: optuna.importance.BaseImportanceEvaluator, space: Space, history: Sequence[TrialRecord]
) -> Mapping[str, float]:
    names = [parameter.name for parameter in space.parameters]
    shares = optuna.importance.get_param_importances(build_study(space, history), evaluator=evaluator, params=names)
    return {name: float(share) for name, share in shares.items()}


def _list_positions(parameter: Parameter, history: Sequence[TrialRecord]) -> list[float]:
    """Map each trial's value to [0, 1]. Options are ordered by median score, so that shallow trees can split them."""
    positions = [parameter.domain.place(record.config[parameter.name]) for record in history]
    if not isinstance(parameter.domain, Choice):
        return positions
    scores: dict[float, list[float]] = {}
    for position, record in zip(positions, history, strict=True):
        scores.setdefault(position, []).append(record.score or 0.0)
    order = sorted(scores, key=lambda position: median_low(scores[position]))
    ranks = {position: (rank + 0.5) / len(order) for rank, position in enumerate(order)}
    return [ranks[position] for position in positions]
