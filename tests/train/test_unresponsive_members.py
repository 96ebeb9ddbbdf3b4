"""Detection of unresponsive members in a collective exchange."""

import pytest

from ripieno.orchestrator.engine.worker_pools.worker_health_checks import SilenceDetector

pytestmark = pytest.mark.integration


def check_twice(detector, **heard_s):
    assert detector.check(heard_s) == set()
    return detector.check(heard_s)


def test_a_worker_is_silent_if_it_lags_behind_the_others_or_its_stream_is_broken():
    assert check_twice(SilenceDetector(1.0, 10.0), a=5.0, b=4.5, c=3.9, d=None) == {"c", "d"}


def test_no_member_is_unresponsive_if_the_engine_receives_nothing_at_all():
    assert check_twice(SilenceDetector(1.0, 10.0), a=None, b=None) == set()


def test_a_false_alarm_raises_the_silence_limit_temporarily():
    detector = SilenceDetector(1.0, 10.0)
    assert check_twice(detector, a=5.0, b=3.0) == {"b"}
    assert detector.check({"a": 5.5, "b": 5.5}) == set()
    assert check_twice(detector, a=9.0, b=6.0) == set()
    for _ in range(20_000):
        detector.check({"a": 9.0, "b": 9.0})
    assert check_twice(detector, a=12.0, b=9.0) == {"b"}


def test_a_long_outage_does_not_raise_the_silence_limit():
    detector = SilenceDetector(1.0, 10.0)
    assert check_twice(detector, a=5.0, b=3.0) == {"b"}
    detector.check({"a": 60.0, "b": 60.0})
    assert check_twice(detector, a=63.0, b=61.0) == {"b"}
