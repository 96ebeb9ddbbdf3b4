"""The causes of a run's waiting time with their remedy, for the summary, the web UI and MLflow."""

from __future__ import annotations

from msgspec.structs import asdict

from ripieno.orchestrator.records.statistics.waiting_statistics import WaitingStatistics
from ripieno.orchestrator.records.summary.run_outcome_types import Waiting
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.train.balance_estimate import describe_balance

MIN_STEPS = 10  # to tell a slow worker from a pause
MIN_SHARE = 0.1  # of the steps' time, for a cause to get a remedy

TASK_REMEDIES = {
    "slow_ranks": "Replace the slow worker's host.",
    "unequal_batches": "Pack the samples to equal lengths, or raise train.batch_size.",
    "data_loading": "Raise loader.num_workers, or prepare the samples in advance.",
    "pauses": "Look for other processes on the hosts, and for batches of equal size that differ in work.",
}
BALANCED_TASK_REMEDIES = TASK_REMEDIES | {
    "slow_ranks": "Raise train.gradients_per_round and lower train.batch_size, or replace the slow worker's host.",
    "unequal_batches": "Define Task.sample_costs, or raise train.gradients_per_round and lower train.batch_size.",
}
SCRIPT_REMEDIES = {
    "slow_ranks": "Iterate with ripieno.distributed.balance(loader, model, accumulate=8), or replace the slow host.",
    "pauses": "If batches differ, iterate with ripieno.distributed.balance(loader, model, cost=...). Otherwise look "
    "for other processes on the hosts.",
}
BALANCED_SCRIPT_REMEDIES = {
    "slow_ranks": "Raise `accumulate` in balance() and lower the batch size, or replace the slow host.",
    "unequal_batches": "Raise `accumulate` in balance() and lower the batch size, or pack the samples.",
    "data_loading": "Raise the DataLoader's num_workers, or prepare the samples in advance.",
    "pauses": "If batches differ, pass `cost` to balance(). Otherwise look for other processes on the hosts.",
}


def explain_waiting(spec: Spec, observed: WaitingStatistics) -> Waiting | None:
    """Return the causes and their remedy. None after too few steps, or if the workers do not wait for each other."""
    has_steps = spec.command is not None or (spec.train is not None and not spec.train.overlap)
    if not has_steps or observed.steps < MIN_STEPS or not observed.steps_s:
        return None
    causes_s = asdict(observed.attribute())
    if not observed.has_costs:  # what remains is from unequal numbers of gradients
        causes_s["pauses"] += causes_s.pop("unequal_batches")
    if not observed.has_loading:
        del causes_s["data_loading"]
    balance = describe_balance(spec, observed)
    largest = max(causes_s, key=causes_s.__getitem__)
    is_large = causes_s[largest] >= MIN_SHARE * observed.steps_s
    remedy = _choose_remedy(spec, observed, largest, recommends_balance=bool(balance)) if is_large else ""
    return Waiting(observed.steps_s, causes_s, remedy, balance)


def _choose_remedy(spec: Spec, observed: WaitingStatistics, cause: str, *, recommends_balance: bool) -> str:
    if spec.train is None:
        is_balanced = observed.has_costs or observed.has_loading
        return (BALANCED_SCRIPT_REMEDIES if is_balanced else SCRIPT_REMEDIES)[cause]
    if spec.train.balance:
        return BALANCED_TASK_REMEDIES[cause]
    if recommends_balance and cause in ("slow_ranks", "unequal_batches"):
        return "Set train.balance."
    return TASK_REMEDIES[cause]
