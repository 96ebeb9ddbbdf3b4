"""Cores and GPUs that depend on a trial's configuration, and their allocation among the trials of one worker."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil

from msgspec import Struct

from ripieno.orchestrator.engine.spaces.search_space import Config
from ripieno.orchestrator.engine.spaces.search_space_constraints import evaluate_expression

TOLERANCE = 1e-9


class Allocation(Struct):
    """A trial's cores and GPUs. `gpus` are indices among its worker's; they share the amount `gpu` equally."""

    cpu: float
    gpu: float
    gpus: list[int] = []


@dataclass(frozen=True, slots=True)
class TrialResources:
    """The resources of a trial, as numbers or expressions over its configuration, and those of a worker."""

    cpu: float | str
    gpu: float | str
    worker_cpu: float
    worker_gpu: float

    def request(self, config: Config) -> Allocation:
        """Return a trial's request. Raises ValueError if it is invalid or exceeds a worker's resources."""
        cpu, gpu = (
            _evaluate("cpu", self.cpu, config, self.worker_cpu),
            _evaluate("gpu", self.gpu, config, self.worker_gpu),
        )
        if not cpu or (gpu > 1 and gpu % 1):
            raise ValueError(
                f"search.trial_resources gives cpu {cpu:g} and gpu {gpu:g}, but cpu must be above 0, and a gpu above 1 "
                "must be an integer"
            )
        return Allocation(cpu, gpu)

    def allocate(self, request: Allocation, others: Sequence[Allocation], retired: Sequence[int] = ()) -> bool:
        """Choose the fullest GPUs that fit beside a worker's other trials. Return False if the request must wait.

        The `retired` GPUs are used only for a request that could never start without them.
        """
        if request.cpu + sum(other.cpu for other in others) > self.worker_cpu + TOLERANCE:
            return False
        free = [min(1.0, self.worker_gpu)] * ceil(self.worker_gpu)
        for other in others:
            for index in other.gpus:
                free[index] -= min(1.0, other.gpu)
        if len(free) - len(retired) >= request.gpu:
            for index in retired:
                free[index] = 0.0
        fitting = [index for index, share in enumerate(free) if share + TOLERANCE >= min(1.0, request.gpu)]
        request.gpus = sorted(sorted(fitting, key=free.__getitem__)[: ceil(request.gpu)])
        return len(request.gpus) == ceil(request.gpu)


def _evaluate(name: str, amount: float | str, config: Config, available: float) -> float:
    key = f"search.trial_resources.{name}"
    try:
        value = evaluate_expression(amount, config) if isinstance(amount, str) else amount
    except (TypeError, ArithmeticError) as error:
        raise ValueError(f"{key} cannot be evaluated: {error}") from None
    if not isinstance(value, int | float) or not value >= 0:
        raise ValueError(f"{key} is {value!r}, but must be a number that is not negative")
    if value > available:
        raise ValueError(
            f"{key} is {value:g}, but resources.per_worker.{name} is only {available:g}. "
            "Lower the first or raise the second"
        )
    return float(value)
