"""Comparison of trials: a metric's direction, scores oriented so that higher is better, and the Pareto front."""

from __future__ import annotations

import re
import sys
from collections.abc import Mapping, MutableMapping, Sequence
from math import isfinite
from typing import Literal, TypeAlias

NO_METRIC = "completed"
"""The metric of a sweep that has none. It is 1 for each trial that exits with 0."""

WORST = -sys.float_info.max
"""Score of a diverged or failed trial: below all others, and finite so that JSON can store it."""

CLEAR_LOSS = 0.01
"""The share of a plain alternative's score that a result may lose and still be preferred."""

Mode: TypeAlias = Literal["max", "min"]

# fmt: off
LOSSES = frozenset((
    "loss", "error", "err", "mse", "rmse", "mae", "mape", "smape", "msle", "rmsle", "nll", "bce", "crossentropy",
    "perplexity", "ppl", "deviance", "regret", "brier", "ece", "wer", "cer", "eer", "fid", "bpc", "bpb", "bpd",
))
GAINS = frozenset((
    "accuracy", "acc", "auc", "auroc", "auprc", "f1", "fbeta", "precision", "recall", "sensitivity", "specificity",
    "iou", "miou", "jaccard", "dice", "map", "ap", "ndcg", "mrr", "r2", "bleu", "rouge", "kappa", "mcc", "psnr", "ssim",
    "likelihood", "elbo", "reward", "pearson", "spearman",
))
NEUTRAL = frozenset((
    "rate", "score", "mean", "avg", "average", "macro", "micro", "weighted", "top", "k", "sample", "token", "epoch",
    "train", "val", "validation", "test", "",
))
NEGATIONS = frozenset((
    "neg", "negative", "minus", "inverse", "non", "not",
    "std", "stddev", "sd", "var", "variance", "gap", "drop", "delta", "diff", "difference",
))
# fmt: on
"""NEUTRAL words, with or without digits, may follow the deciding word. TURNS words before it may invert its meaning."""

PREPOSITIONS = frozenset(("at", "per", "to", "until"))
"""Prepositions after which the rest of a name only says where the metric was measured."""

DIGITS = "0123456789"

Scores: TypeAlias = Sequence[float]
"""One score per objective; higher is better."""


def to_score(value: float, mode: Mode) -> float:
    """Orient a metric value so that higher is better. NaN and infinities become WORST in either mode."""
    if not isfinite(value):
        return WORST
    return value if mode == "max" else -value


def rank_trials(scores: Mapping[int, float]) -> list[int]:
    """Sort trials best first. Ties go to the earlier trial, so that replays agree."""
    return sorted(scores, key=lambda trial: (-scores[trial], trial))


def infer_direction(metric: str) -> Mode | None:
    """Infer the direction from the last meaningful word of the name; None if the user must specify it.

    `val_mse`, `dice_loss`, `logloss` and `error_rate` are minimized. `top5_accuracy` and scikit-learn's
    `neg_mean_squared_error` are maximized. `loss_improvement`, `1-accuracy` and `time_to_accuracy` are ambiguous.
    """
    name = re.sub(r"^1(00)? ?-", "minus ", metric.lower().replace("cross_entropy", "crossentropy"))
    words = _drop_qualifier(re.findall(r"[a-z]+\d*|\d+", name))
    while words and _is_neutral(words[-1]):
        words.pop()
    if not words:
        return None
    *before, word = words
    loss = word in LOSSES or word.endswith(("loss", "error"))
    if not loss and not {word, word.rstrip(DIGITS)} & GAINS:
        return None
    inverted = NEGATIONS.intersection(before)
    if not inverted:
        return "min" if loss else "max"
    if word == "likelihood" and inverted <= {"neg", "negative"}:
        return "min"
    return "max" if loss and before[0] == "neg" and len(inverted) == 1 else None


def _drop_qualifier(words: list[str]) -> list[str]:
    """Drop a trailing qualifier: `fpr_at_recall` is a rate, but `mean_per_class_recall` is a recall."""
    for index, word in enumerate(words):
        if word in PREPOSITIONS and not all(map(_is_neutral, words[:index])):
            return words[:index]
    return words


def _is_neutral(word: str) -> bool:
    return word.rstrip(DIGITS) in NEUTRAL


def dominates(first: Scores, other: Scores) -> bool:
    """Return True if `first` is no worse in any objective and better in some. Source: Deb et al. 2002, section II."""
    return list(first) != list(other) and all(a >= b for a, b in zip(first, other, strict=True))


def add_to_front(front: MutableMapping[int, Scores], trial: int, scores: Scores) -> None:
    """Add a trial unless it is dominated, and remove the trials that it dominates. Cost: O(front)."""
    if any(dominates(other, scores) for other in front.values()):
        return
    for dominated in [other for other, other_scores in front.items() if dominates(scores, other_scores)]:
        del front[dominated]
    front[trial] = scores


def compute_pareto_front(scores: Mapping[int, Scores]) -> Mapping[int, Scores]:
    """Return the non-dominated trials. Cost: O(trials · front)."""
    front: dict[int, Scores] = {}
    for trial, trial_scores in scores.items():
        add_to_front(front, trial, trial_scores)
    return front


def is_clearly_worse(score: float, alternative: float) -> bool:
    """Return whether a result should give way to its plain alternative."""
    return alternative > WORST and alternative - score > CLEAR_LOSS * abs(alternative)
