"""The rate limit on a site's new streams."""

from hypothesis import given
from hypothesis import strategies as st

from ripieno.cluster.worker_connections.quotas_and_rate_limits import BURST, REFILL_S, StreamRateLimit


@given(st.lists(st.floats(0, 20), max_size=600), st.floats(0, 1e6))
def test_streams_are_limited_to_a_burst_and_then_a_steady_rate(pauses_s: list[float], now_s: float) -> None:
    pace, begun_s = StreamRateLimit(), []
    for pause_s in pauses_s:
        now_s += pause_s
        begun_s.append(now_s + pace.begin("north", now_s))
    for later in range(BURST + 1, len(begun_s)):
        assert begun_s[later] - begun_s[later - BURST - 1] >= REFILL_S - 1e-6


def test_a_site_is_not_delayed_by_other_sites_or_by_abandoned_streams() -> None:
    pace = StreamRateLimit()
    assert {pace.begin("north", 0.0) for _ in range(BURST)} == {0.0}
    assert pace.begin("south", 0.0) == 0.0
    for _ in range(9):
        assert pace.begin("north", 0.0) == REFILL_S
        pace.give_up("north")
