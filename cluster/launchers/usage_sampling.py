"""Periodic samples of the hosts and GPUs of a Ray launcher's workers."""

from __future__ import annotations

import os
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Any

import ray

from ripieno.cluster.host_usage import HostUsage
from ripieno.cluster.launchers.ray_reservations_and_actors import Launch
from ripieno.cluster.runtime_environment import ENGINE_VARIABLE

INTERVAL_S = 5.0
SUBMITTED_INTERVAL_S = 30.0  # a controller's runs all log to one server
EARLY_ROUNDS = 2  # that have the short interval in any case
ANSWER_S = 3.0


class UsageSampler:
    """Asks the workers' actors for samples. It never blocks, since NVML can hang on a broken GPU."""

    def __init__(self) -> None:
        self._rounds = 0
        self._asked_s = time.monotonic()
        self._covered_s = 0.0  # by the round that is under way, or 0
        self._calls: dict[Any, Any] = {}  # unanswered, by actor

    def poll(self, launches: Collection[Launch]) -> tuple[Sequence[HostUsage], float]:
        """Return the samples of a round that has just ended, if any, and the seconds that they stand for."""
        elapsed_s = time.monotonic() - self._asked_s
        if self._covered_s:
            return self._collect(is_overdue=elapsed_s >= ANSWER_S)
        is_rare = ENGINE_VARIABLE in os.environ and self._rounds >= EARLY_ROUNDS
        if elapsed_s >= (SUBMITTED_INTERVAL_S if is_rare else INTERVAL_S):
            self._asked_s += elapsed_s
            self._ask(launches)
            if self._calls:
                self._rounds += 1
                self._covered_s = elapsed_s
        return (), 0.0

    def _ask(self, launches: Collection[Launch]) -> None:
        workers = (launch for launch in launches if not launch.allocation.member.is_aggregator and launch.get_nodes())
        gpus = {actor: launch.allocation.member.needs.gpu for launch in workers for actor in launch.actors}
        self._calls = {actor: self._calls.get(actor) or actor.sample_usage.remote(gpus[actor]) for actor in gpus}

    def _collect(self, *, is_overdue: bool) -> tuple[Sequence[HostUsage], float]:
        answered, unanswered = ray.wait([*self._calls.values()], num_returns=len(self._calls), timeout=0)
        if unanswered and not is_overdue:
            return (), 0.0
        samples = []
        for call in answered:
            with suppress(ray.exceptions.RayError):
                samples.append(ray.get(call))
        self._calls = {actor: call for actor, call in self._calls.items() if call in unanswered}
        covered_s = self._covered_s
        self._covered_s = 0.0
        return samples, covered_s
