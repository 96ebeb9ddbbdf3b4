"""The check that a model built from a trial's configuration is the one that the trial trained."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from math import isclose, sqrt

from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.runtime.models.model_reference_resolution import FoundModel
from ripieno.trainers import Context, Split
from ripieno.trainers.errors import WeightsMismatch
from ripieno.trainers.operations.evaluate import collect_metrics, compute_validation_metrics
from ripieno.trainers.training.checkpoint_alignment import align_checkpoint

SAMPLES = 512  # enough to see a clear loss of accuracy
STANDARD_ERRORS = 3.0
EXPLAINED_LOSS, UNEXPLAINED_LOSS = 0.05, 0.2
"""The accuracy that other validation data may cost, with and without an unused entry that could be the cause."""

QUALIFIERS = frozenset(("val", "valid", "validation", "eval", "test", "mean", "avg"))
"""The words that a trial's name of a metric may have beyond the task's."""


class MemberDiffers(BadInput):
    """A rebuilt model is not, or may not be, the one that its trial trained."""


def select_doubtful(models: Iterable[FoundModel]) -> list[FoundModel]:
    """Return the rebuilt models that need a check: one for each combination of unexplained entries."""
    selected: dict[str, FoundModel] = {}
    for found in models:
        if found.selection and (found.selection.rivals or "accuracy" in _rename_scores(found.scores)):
            selected.setdefault(repr(found.selection.unexplained), found)
    return [*selected.values()]


def require_trials_model(found: FoundModel, context: Context) -> None:
    """Compare a rebuilt model with its trial's scores. Raises MemberDiffers.

    The trial may have validated on other rows, so only a clear loss of accuracy counts against a model. But if an
    unused entry could be meant for a parameter that has kept its default, only an equal score shows that it was not.

    Cost: one pass over SAMPLES validation samples, or over all of them in the second case.
    """
    assert found.selection is not None
    rivals, unexplained, theirs = found.selection.rivals, found.selection.unexplained, _rename_scores(found.scores)
    try:
        count = context.samples(Split.VALIDATION) if rivals else min(SAMPLES, context.samples(Split.VALIDATION))
        ours = _evaluate(found, count, context) if theirs else {}
    except WeightsMismatch:  # reported with the tensors' names
        return
    except Exception, SystemExit:  # the dry run reports errors of the user's code
        count, ours = 0, {}
    if rivals and not any(isclose(ours[name], theirs[name], rel_tol=1e-4) for name in ours.keys() & theirs.keys()):
        entry, parameter = rivals[0]
        raise MemberDiffers(
            f"{found.name} was trained with {entry}={unexplained[entry]!r}, which the model does not take, while the "
            f"model's parameter {parameter} keeps its default. If they mean the same, name the parameter "
            f"{entry.rpartition('.')[2]}. Otherwise set {parameter} in merge.model, or with functools.partial"
        )
    if "accuracy" in ours and "accuracy" in theirs:
        accuracy, expected = ours["accuracy"], theirs["accuracy"]
        noise = STANDARD_ERRORS * sqrt(max(accuracy * (1 - accuracy), 1 / count) / count)
        if accuracy + noise + (EXPLAINED_LOSS if unexplained else UNEXPLAINED_LOSS) < expected <= 1:
            unused = f", which takes nothing from {', '.join(unexplained)}" if unexplained else ""
            raise MemberDiffers(
                f"{found.name} had the accuracy {expected:.3g} in its trial, but has {accuracy:.3g} in the rebuilt "
                f"model{unused}. Build the model as the trial did. If the validation data differ on purpose, list "
                "the checkpoints as {path: …, model: {…}}"
            )


def _evaluate(found: FoundModel, count: int, context: Context) -> dict[str, float]:
    arguments, source = found.arguments or {}, found.open()
    state = align_checkpoint({name: source.tensor(name) for name in source.headers}, arguments, context, converts=True)
    model = context.model(arguments)
    model.load(model.layout.flatten_state(state))
    samples = context.sample_subset(Split.VALIDATION, count)
    metrics = compute_validation_metrics(collect_metrics(model, Split.VALIDATION, samples, context), context, None)
    return _rename_scores(metrics)


def _rename_scores(scores: Mapping[str, float]) -> dict[str, float]:
    """Return metrics under names that can be compared, so that `val_acc` is `accuracy`, and never in percent."""
    renamed = {"_".join(_iter_words(name)): value for name, value in scores.items()}
    return {name: value / 100 if name == "accuracy" and value > 1 else value for name, value in renamed.items()}


def _iter_words(name: str) -> Iterator[str]:
    for word in re.findall(r"[a-z0-9]+", name.lower()):
        if word not in QUALIFIERS:
            yield "accuracy" if word == "acc" else word
