"""A job's own model of its step time on other GPU counts: seven parameters fitted to its measurements."""

from __future__ import annotations

from collections.abc import Mapping
from math import log, sqrt
from typing import NamedTuple, TypeAlias

import numpy as np
from numpy.typing import NDArray

Floats: TypeAlias = NDArray[np.float64]
Flags: TypeAlias = NDArray[np.bool_]
Measured: TypeAlias = Mapping[tuple[int, int, int], tuple[float, float]]
"""Seconds of a pass with its exchange, and of the exchange alone, by (nodes, GPUs, micro-batch size)."""

UNSEEN = 1e-8  # optimistic time for an unmeasured exchange, so that the job tries it
SLOWER = 1.1  # minimum slowdown of an exchange between nodes, relative to one within a node
ROUNDS = 25
LEAST = np.array([log(UNSEEN)] * 6 + [1.0])
MOST = np.array([5.0] * 6 + [10.0])


class Estimate(NamedTuple):
    """T = (T_compute^γ + T_exchange^γ)^(1/γ) with T_compute = α + β·samples and T_exchange = α + β·(GPUs - 2).

    `seconds` holds α and β for compute, inter-node exchange and intra-node exchange. `overlap` is γ >= 1.
    Source: Qiao et al. 2021, equations 8 to 11.
    """

    seconds: Floats
    overlap: float

    def step_times(self, gpus: Floats, across: Flags, atomic: Floats) -> tuple[Floats, Floats]:
        """Return the seconds of a pass without and with the exchange. `across` marks multi-node placements."""
        compute, per_sample, network, per_remote, node, per_local = self.seconds
        passes, extra = compute + per_sample * atomic, np.maximum(gpus - 2, UNSEEN)
        within = np.where(gpus > 1, node + per_local * extra, 2 * UNSEEN)
        exchange = np.where(across, network + per_remote * extra, within)
        return passes, (passes**self.overlap + exchange**self.overlap) ** (1 / self.overlap)


def fit_estimate(measured: Measured) -> Estimate:
    """Fit log times by least squares (Levenberg-Marquardt), with a prior toward no overlap and cheap extra GPUs."""
    fit = _Fit(measured)
    logs = fit.initial_guess()
    damping, errors, slopes = 1e-2, *fit.errors(logs)
    cost = errors @ errors
    for _ in range(ROUNDS):
        hessian, gradient = slopes.T @ slopes, slopes.T @ errors
        step = np.linalg.solve(hessian + damping * np.diag(np.diag(hessian) + 1e-9), -gradient)
        candidate = logs.copy()
        candidate[fit.free] = np.clip(candidate[fit.free] + np.clip(step, -2, 2), LEAST[fit.free], MOST[fit.free])
        new_errors, new_slopes = fit.errors(candidate)
        if (new_cost := new_errors @ new_errors) < cost:
            converged = cost - new_cost < 1e-6 * cost + 1e-12
            logs, errors, slopes, cost, damping = candidate, new_errors, new_slopes, new_cost, damping / 5
            if converged:
                break
        elif (damping := 6 * damping) > 1e5:
            break
    seconds = np.exp(logs[:6])
    if not fit.across_nodes.any():
        seconds[2:4] = np.maximum(seconds[2:4], SLOWER * seconds[4:])
    return Estimate(seconds, float(logs[6]))


class _Fit:
    """A fit in which only the `free` parameters vary. `across_nodes` and `within_node` are row masks."""

    def __init__(self, measured: Measured) -> None:
        nodes, self.gpus, self.samples = np.array(list(measured), dtype=float).T
        step, exchange = np.array(list(measured.values())).T
        self.compute, self.step = np.log(step - exchange), np.log(step)
        self.across_nodes, self.within_node = nodes > 1, (nodes == 1) & (self.gpus > 1)
        several = self.gpus > 2
        free = [len(set(self.samples)) > 1, True]
        free += [
            self.across_nodes.any(),
            (self.across_nodes & several).any(),
            self.within_node.any(),
            (self.within_node & several).any(),
        ]
        self.free = np.flatnonzero([*free, free[2] or free[4]])

    def initial_guess(self) -> Floats:
        mean = float(np.exp(self.compute).mean())
        logs = np.array(
            [log(mean / 2), log(mean / 2 / self.samples.mean()), *[log(mean / 10), log(mean / 1000)] * 2, 1.2]
        )
        fixed = np.setdiff1d(np.arange(7), self.free)
        logs[fixed] = np.array([log(mean / 2), 0, *[LEAST[0]] * 4, 1.001])[fixed]
        return logs

    def errors(self, logs: Floats) -> tuple[Floats, Floats]:
        """Return the residuals of the measurements and the prior, and their Jacobian in the free parameters."""
        seconds, overlap = np.exp(logs[:6]), logs[6]
        count, extra = len(self.gpus), np.maximum(self.gpus - 2, UNSEEN)
        passes = seconds[0] + seconds[1] * self.samples
        first = np.where(self.across_nodes, seconds[2], np.where(self.within_node, seconds[4], UNSEEN))
        per_gpu = np.where(self.across_nodes, seconds[3], np.where(self.within_node, seconds[5], UNSEEN)) * extra
        exchange = first + per_gpu
        log_passes, log_exchange = np.log(passes), np.log(exchange)
        total = np.logaddexp(overlap * log_passes, overlap * log_exchange)
        prior = sqrt(count) * np.array(
            [1e-2 * (overlap - 1), *(0.03 * seconds[at + 1] / seconds[at] * (at in self.free) for at in (2, 4))]
        )
        slopes = np.zeros((2 * count + 3, 7))
        slopes[:count, 0], slopes[:count, 1] = seconds[0] / passes, seconds[1] * self.samples / passes
        part = np.exp(overlap * log_passes - total)
        slopes[count:-3, :2] = slopes[:count, :2] * part[:, None]
        for at, mask in ((2, self.across_nodes), (4, self.within_node)):
            slopes[count:-3, at], slopes[count:-3, at + 1] = (
                (1 - part) * mask * seconds_ / exchange for seconds_ in (first, per_gpu)
            )
        slopes[count:-3, 6] = -total / overlap**2 + (part * log_passes + (1 - part) * log_exchange) / overlap
        slopes[-3, 6] = 1e-2 * overlap
        slopes[-2, 2:4], slopes[-1, 4:6] = (-prior[1], prior[1]), (-prior[2], prior[2])
        return np.concatenate([log_passes - self.compute, total / overlap - self.step, prior]), slopes[:, self.free]
