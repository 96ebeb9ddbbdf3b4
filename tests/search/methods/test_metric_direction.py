"""A metric's direction is inferred from its name, and every selection follows it."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from ripieno.orchestrator.engine.spaces.trial_score import GAINS, LOSSES, NEUTRAL, infer_direction
from ripieno.orchestrator.merge.strategy.best_merge_selection import MergeStrategy
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runs.verb_registry import get_verb
from ripieno.orchestrator.spec import Spec, SpecInvalid
from ripieno.orchestrator.train.strategy import SyncTraining
from tests.support.digits_task import Digits


class Own(Digits):
    """Has a custom metric whose direction cannot be inferred."""

    def metrics(self, model: nn.Module, batch: Any) -> dict[str, float]:
        return {"usefulness": super().metrics(model, batch)["loss"]}


TASK = "tests.support.digits_task:Digits"
SPACE = {"optimizer.lr": {"log": [0.01, 1.0]}}
CHOOSERS: dict[str, dict[str, Any]] = {
    "early stopping": {"train": {"workers": 1, "early_stopping": {}}},
    "best checkpoint": {"train": {"workers": 1, "checkpoints": {"best": {}}}},
    "merge": {"merge": {"workers": 1, "parents": {"count": 2}}},
    **{
        f"search by {method}": {"search": {"workers": 1, "space": SPACE, "method": method, "trials": 9, "epochs": 9}}
        for method in ("random", "successive_halving", "asha", "pbt", "tpe", "autohas")
    },
}


def spec_by(chooser: str, **by: str) -> dict[str, Any]:
    """The spec of a run that chooses by this metric."""
    ((verb, section),) = CHOOSERS[chooser].items()
    match chooser:
        case "early stopping":
            section = {**section, "early_stopping": by}
        case "best checkpoint":
            section = {**section, "checkpoints": {"best": by}}
        case _:
            section = {**section, **by}
    return {"task": TASK, verb: section}


def direction_in(spec: Spec) -> str:
    strategy: Any = get_verb(spec).strategy(spec)
    if isinstance(strategy, SyncTraining):
        assert strategy.settings.best is not None
        return strategy.settings.best[1]
    if isinstance(strategy, MergeStrategy):
        return strategy.settings.mode
    plan = strategy.settings.final.plan if hasattr(strategy.settings, "final") else strategy.settings.plan
    return str(plan.mode)


@given(
    st.sampled_from(sorted(LOSSES | GAINS)),
    st.lists(st.sampled_from(["my", "digits", "top5", "val"]), max_size=2),
    st.lists(st.sampled_from(sorted(NEUTRAL - {""})), max_size=2),
    st.sampled_from(["_", " ", "/", "-", "."]),
)
def test_the_last_known_word_determines_the_direction(word: str, before: list[str], after: list[str], by: str) -> None:
    assert infer_direction(by.join([*before, word, *after])) == ("min" if word in LOSSES else "max")


@pytest.mark.parametrize(
    ("names", "direction"),
    [
        ("loss val_loss MSELoss dice_loss cross_entropy CrossEntropy top1_error error_rate loss_per_token", "min"),
        ("negative_log_likelihood mean_absolute_error WER brier_score Perplexity", "min"),
        ("accuracy accuracy@5 F1 f1_macro roc_auc mAP50 mIoU recall_at_k r2_score log_likelihood", "max"),
        ("neg_mean_squared_error neg_log_loss", "max"),
        ("score loss_improvement negative_recall false_positive_rate entropy error_free rate x 7", None),
        ("mean_per_class_accuracy precision_at_recall_90 top-1-accuracy", "max"),
        ("1-accuracy 1-ssim time_to_accuracy fpr_at_recall95 std_accuracy likelihood_gap delta_likelihood", None),
    ],
)
def test_common_metric_names(names: str, direction: str | None) -> None:
    assert {name: infer_direction(name) for name in names.split()} == dict.fromkeys(names.split(), direction)


@pytest.mark.parametrize("chooser", CHOOSERS)
def test_every_selection_by_loss_minimizes(chooser: str) -> None:
    assert direction_in(check(spec_by(chooser, metric="loss"))) == "min"
    assert direction_in(check(spec_by(chooser))) == "max"
    assert direction_in(check(spec_by(chooser, metric="loss", mode="max"))) == "max"


@pytest.mark.parametrize("chooser", CHOOSERS)
def test_an_unknown_direction_must_be_specified(chooser: str) -> None:
    own = {"task": "tests.search.methods.test_metric_direction:Own"}
    with pytest.raises(SpecInvalid) as caught:
        check({**spec_by(chooser, metric="usefulness"), **own})
    assert all(part in str(caught.value) for part in (".mode is not set", "usefulness"))
    assert direction_in(check({**spec_by(chooser, metric="usefulness", mode="min"), **own})) == "min"


def test_a_later_stage_of_a_chain_needs_a_direction_too() -> None:
    chain = {**spec_by("merge"), "task": "tests.search.methods.test_metric_direction:Own"}
    search = spec_by("search by random", metric="usefulness")["search"]
    with pytest.raises(SpecInvalid, match=r"then.0.search.mode is not set"):
        check({**chain, "then": [{"search": search}]})
