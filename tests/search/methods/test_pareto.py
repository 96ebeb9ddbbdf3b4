"""The Pareto front against its definition, for any order of trials."""

from __future__ import annotations

from random import Random

from hypothesis import given
from hypothesis import strategies as st

from ripieno.orchestrator.engine.spaces.trial_score import compute_pareto_front

SCORES = st.lists(st.tuples(*[st.integers(0, 4).map(float)] * 3), max_size=25)


@given(SCORES, st.randoms())
def test_the_front_has_all_nondominated_points(scores: list[tuple[float, ...]], random: Random) -> None:
    def beaten(one: tuple[float, ...]) -> bool:
        return any(all(a >= b for a, b in zip(other, one, strict=True)) and other != one for other in scores)

    order = list(range(len(scores)))
    random.shuffle(order)
    front = compute_pareto_front({trial: scores[trial] for trial in order})
    assert front.keys() == {trial for trial, one in enumerate(scores) if not beaten(one)}
