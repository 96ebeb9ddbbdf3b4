"""Eviction of pending TLS handshakes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ripieno.cluster.sessions.tls_proxy import (
    IMPATIENT_S,
    MAX_HANDSHAKES,
    MAX_PER_ORIGIN,
    PATIENT_S,
    PendingHandshakes,
    get_origin,
)


@given(st.lists(st.integers(0, 99), max_size=300))
def test_whoever_comes_is_let_in_and_there_are_never_more_than_so_many(origins: list[int]) -> None:
    handshakes, pending = PendingHandshakes(), dict[int, int]()
    for who, origin in enumerate(origins):
        evicted = handshakes.register(who, str(origin))
        pending[who] = origin
        if evicted is not None:
            assert isinstance(evicted, int)
            del pending[evicted]
        assert who in pending
        assert len(pending) <= MAX_HANDSHAKES
        assert list(pending.values()).count(origin) <= MAX_PER_ORIGIN


def test_of_one_origin_the_oldest_makes_room_whatever_the_others_do() -> None:
    handshakes = PendingHandshakes()
    assert handshakes.register("elsewhere", "b") is None
    assert [handshakes.register(who, "a") for who in range(MAX_PER_ORIGIN + 2)] == [None] * MAX_PER_ORIGIN + [0, 1]


def test_where_a_site_came_from_nobody_makes_room_for_strangers() -> None:
    handshakes = PendingHandshakes()
    handshakes.record_site_origin("north", "site")
    handshakes.register("north again", "site")
    evicted = [handshakes.register(who, str(who % 63)) for who in range(10 * MAX_HANDSHAKES)]
    assert "north again" not in evicted
    assert (handshakes.patience_s("site"), handshakes.patience_s("0")) == (PATIENT_S, IMPATIENT_S)


def test_one_that_left_leaves_its_room() -> None:
    handshakes = PendingHandshakes()
    for who in range(3 * MAX_PER_ORIGIN):
        assert handshakes.register(who, "a") is None
        handshakes.left(who)
        handshakes.left(who)


@pytest.mark.parametrize(
    ("host", "origin"),
    [
        ("192.0.2.7", "192.0.2.7"),
        ("::ffff:192.0.2.7", "192.0.2.7"),
        ("2001:db8:1:2:3:4:5:6", "2001:db8:1:2::/64"),
        ("fe80::1%eth0", "fe80::/64"),
    ],
)
def test_an_origin_is_an_address_or_a_customers_network(host: str, origin: str) -> None:
    assert get_origin(host) == origin
