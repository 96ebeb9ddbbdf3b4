"""The time that balancing saved a run, or would have saved it."""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil
from statistics import fmean

from ripieno._shared.pass_planning.step_planning import plan_step
from ripieno.orchestrator.records.statistics.waiting_statistics import WaitingStatistics
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.quorum_options import Quorum
from ripieno.orchestrator.spec.train_section import Train
from ripieno.orchestrator.train.spec_validation import BALANCED_PARTS, count_balanced_parts, validate_train

MIN_SAVING = 0.1  # of the steps' time; a smaller one is within the estimate's error
MIN_SLOWDOWN = 1.15
MIN_DISCARDED = 0.05  # of all gradients
MAX_LOSS = 0.3  # of the steps' time, up to which using those gradients is offered
OVERHEAD_S = 0.002  # of each additional gradient, whatever its size


def describe_balance(spec: Spec, observed: WaitingStatistics) -> str:
    """Return what balancing saved, or a recommendation to set `train.balance`. "" if it makes little difference."""
    train = spec.train
    if not (observed.used and observed.steps_s):
        return ""
    if train is None:
        return _describe_saving(observed, _predict_equal_shares_s(observed))
    times_s = observed.list_gradient_times(train.max_worker_count)
    if len(times_s) < max(train.max_worker_count, 2) or not all(times_s):
        return ""
    if not train.balance:
        return _recommend(spec, train, observed, times_s)
    return _describe_saving(observed, observed.steps * max(times_s) * ceil(train.fixed_gradients / len(times_s)))


def _predict_equal_shares_s(observed: WaitingStatistics) -> float:
    """Return the time that a script's slowest rank would take for an equal share of the work. 0 if that is unknown."""
    ranks = observed.workers.values()
    if not all(rank.cost for rank in ranks) or _measure_discarded(observed) >= MIN_DISCARDED:
        return 0.0  # the script does not balance, or its quorum skips ranks
    share = fmean(rank.cost for rank in ranks)
    return share * max(rank.busy_s / rank.cost for rank in ranks)


def _measure_discarded(observed: WaitingStatistics) -> float:
    return 1 - observed.used / sum(worker.gradients for worker in observed.workers.values())


def _describe_saving(observed: WaitingStatistics, equal_s: float) -> str:
    if not equal_s:
        return ""
    saving = 1 - observed.steps_s / (equal_s + max(observed.steps_s - observed.busy_s, 0.0))
    if saving < MIN_SAVING:
        return ""
    return f"saved about {saving:.0%} of the steps' time, vs. an equal share of the work on every worker"


def _recommend(spec: Spec, train: Train, observed: WaitingStatistics, times_s: Sequence[float]) -> str:
    if train.elastic_batch is not None or not (train.gradients_per_round or isinstance(train.workers, int)):
        return ""  # there is no one global batch to keep
    waited = observed.attribute()
    has_unequal_batches = waited.unequal_batches >= MIN_SAVING / 2 * observed.steps_s
    if not (has_unequal_batches or observed.has_slow_worker(MIN_SLOWDOWN)):
        return ""
    gradients = train.gradients_per_round or len(times_s)
    parts = count_balanced_parts(train.batch_size, BALANCED_PARTS * len(times_s) // gradients)
    unchanged_s = max(observed.steps_s - observed.busy_s, 0.0) + waited.pauses
    balanced_s = _predict_computation_s(times_s, gradients, parts) + unchanged_s / observed.steps
    # A gain that waiting for all workers gives too, such as from fewer exchanges, is not one of balancing.
    full_s = max(times_s) * ceil(gradients / len(times_s)) + (unchanged_s + waited.unequal_batches) / observed.steps
    saving = 1 - balanced_s / min(observed.steps_s / observed.used * gradients, full_s)
    settings = _list_settings(spec, train, gradients * parts, train.batch_size // parts)
    discarded = _measure_discarded(observed)
    if gradients * parts <= len(times_s) or not settings:
        return ""
    if saving >= MIN_SAVING:
        gain = f"would save up to {saving:.0%} of the steps' time for the same data, and discard nothing"
    elif discarded >= MIN_DISCARDED and saving >= -MAX_LOSS and observed.busy_s > observed.steps_s / 2:
        gain = f"would discard no gradients instead of {discarded:.0%}, but save no time, and may be slower"
    else:
        return ""
    costs = " Also define Task.sample_costs." if has_unequal_batches else ""
    return f"{gain}. For a global batch of {gradients * train.batch_size:,}, set {' '.join(settings)}.{costs}"


def _predict_computation_s(times_s: Sequence[float], gradients: int, parts: int) -> float:
    """Return the time until the last worker ends, if each gradient is divided into `parts`."""
    part_s = [(time_s + (parts - 1) * OVERHEAD_S * time_s / min(times_s)) / parts for time_s in times_s]
    plan = plan_step([1.0] * (gradients * parts), [1 / time_s for time_s in part_s])
    return max(len(own) * time_s for own, time_s in zip(plan, part_s, strict=True))


def _list_settings(spec: Spec, train: Train, gradients: int, batch_size: int) -> list[str]:
    """Return the overrides that balance the run, or none if its other settings rule that out."""
    changes: dict[str, object] = {"balance": True, "gradients_per_round": gradients, "batch_size": batch_size}
    if train.exchange == "central":
        changes["exchange"] = "collective"
    dynamic = Quorum.model_validate("dynamic")
    if train.quorum.name != "full" and train.quorum.policy() != dynamic.policy():
        changes["quorum"] = "dynamic"
    balanced = train.model_copy(update=changes | ({"quorum": dynamic} if "quorum" in changes else {}))
    if train.has_local_optimizer or any(validate_train(spec.model_copy(update={"train": balanced}))):
        return []
    return [f"train.{key}={str(value).lower()}" for key, value in changes.items()]
