"""Differential privacy accounting with Google's dp-accounting."""

from __future__ import annotations

from functools import lru_cache
from math import ceil

from ripieno.trainers.errors import AccountantMissing
from ripieno.trainers.weights.privacy_loss_metadata import PrivacyEvent

ORDERS = (*range(2, 65), 80, 100, 128, 256, 512, 1024)
"""Rényi divergence orders. They are integers, for which the bound is a finite sum."""


def compute_sampling(samples: int, batch_size: int, epochs: int) -> tuple[float, int]:
    """Return the sampling probability and the number of steps of DP-SGD over `samples` >= 1 samples."""
    return min(1.0, batch_size / samples), epochs * ceil(samples / batch_size)


@lru_cache(4096)
def compute_epsilon(
    part: float, times: int, noise_multiplier: float, delta: float, before: tuple[PrivacyEvent, ...] = ()
) -> float:
    """Return ε at `delta` after `times` Poisson-sampled Gaussian mechanisms; infinite without noise.

    The unit of privacy is whatever is sampled: a client for rounds, or a sample for steps.

    Args:
        part: The sampling probability, in (0, 1].
        times: The number of rounds or steps.
        noise_multiplier: The noise's standard deviation divided by the clipping norm.
        delta: The target δ.
        before: Earlier mechanisms applied to the same data.
    Raises:
        AccountantMissing: dp-accounting is not installed.
    Cost: 0.1 s, plus 1 s for the import. Results are cached.
    Source: Mironov et al. 2019, arXiv:1908.10530.
    """
    events = [sums for sums in (*before, PrivacyEvent(part, times, noise_multiplier)) if sums.times]
    if not events or not all(sums.noise_multiplier for sums in events):
        return float("inf") if events else 0.0
    try:
        from dp_accounting import GaussianDpEvent, PoissonSampledDpEvent
        from dp_accounting.rdp import RdpAccountant
    except ImportError as error:
        raise AccountantMissing from error
    accountant = RdpAccountant(ORDERS)
    for sums in events:
        accountant.compose(PoissonSampledDpEvent(sums.part, GaussianDpEvent(sums.noise_multiplier)), sums.times)
    return float(accountant.get_epsilon(delta))


def find_noise_multiplier(
    part: float, times: int, max_epsilon: float, delta: float, before: tuple[PrivacyEvent, ...] = ()
) -> float:
    """Return the smallest noise multiplier, in steps of 0.01, that keeps ε <= `max_epsilon`.

    `max_epsilon` must exceed the ε already spent by `before`. Raises AccountantMissing.
    """
    too_low, enough = 0, 100
    while compute_epsilon(part, times, enough / 100, delta, before) > max_epsilon:
        too_low, enough = enough, 2 * enough
    while enough - too_low > 1:
        middle = (too_low + enough) // 2
        too_low, enough = (
            (middle, enough)
            if compute_epsilon(part, times, middle / 100, delta, before) > max_epsilon
            else (too_low, middle)
        )
    return enough / 100
