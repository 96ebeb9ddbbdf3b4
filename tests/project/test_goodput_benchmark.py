"""The arithmetic of the `goodput` benchmark: lost work counts neither as useful nor toward the loss."""

from __future__ import annotations

import math

from hypothesis import given
from hypothesis import strategies as st

from benchmarks.goodput.gradient_accounting import SMOOTHED, AppliedGradients, History, Kill, schedule_kills

EVERY_S = st.sampled_from([15.0, 30.0, 60.0])


def steps(first: int, last: int, at_s: float, loss: float) -> list[AppliedGradients]:
    return [AppliedGradients(at_s + (step - first) / 10, 2 * step, loss) for step in range(first, last + 1)]


@given(EVERY_S, st.integers(0, 8), st.integers(0, 100))
def test_kills_are_seeded_and_fall_in_the_middle_half_of_each_interval(
    every_s: float, intervals: int, seed: int
) -> None:
    kills = schedule_kills(every_s, every_s * intervals, seed)
    assert len(kills) == intervals
    assert all(0.25 <= kill.at_s / every_s - number <= 0.75 for number, kill in enumerate(kills))
    assert kills == schedule_kills(every_s, every_s * intervals, seed)


@given(st.integers(1, 200), st.integers(1, 200), st.data())
def test_a_repeated_step_counts_as_useful_once(before: int, after: int, data: st.DataObject) -> None:
    checkpoint = data.draw(st.integers(0, before))
    again = steps(checkpoint + 1, checkpoint + after, 40.0, 1.0)
    kept = [*steps(1, before, 0.0, 1.0), AppliedGradients(39.0, 2 * checkpoint, None), *again]
    history = History(kept, 2 * (before + after), 100.0, killed=1)
    assert history.useful_per_s == 2 * (checkpoint + after) / 100
    assert history.work_goodput == (checkpoint + after) / (before + after)
    assert history.time_goodput(history.useful_per_s) == 1.0


def test_lost_steps_do_not_count_toward_the_target_loss() -> None:
    low = steps(51, 100, 5.0, 0.0)
    kept = [*steps(1, 50, 0.0, 2.0), *low, AppliedGradients(10.0, 100, None)]
    assert History(kept, 200, 60.0, 1).reached_s(1.0) == low[-1].at_s
    early = [*steps(1, SMOOTHED - 1, 0.0, 0.0), AppliedGradients(20.0, 0, None), *steps(1, SMOOTHED - 1, 30.0, 0.0)]
    assert math.isnan(History(early, 2 * len(early), 60.0, 1).reached_s(1.0))


def test_an_outage_lowers_the_goodput_but_not_the_undisturbed_rate() -> None:
    kept = [*steps(1, 300, 0.1, 1.0), AppliedGradients(30.0, 580, None), *steps(291, 480, 41.1, 1.0)]
    history = History(kept, 980, 60.0, killed=1)
    undisturbed_per_s = history.measure_undisturbed_per_s([Kill(30.05, 0.0)])
    assert undisturbed_per_s == 20
    assert history.time_goodput(undisturbed_per_s) == 0.8  # 11 s of outage and 1 s of lost steps
