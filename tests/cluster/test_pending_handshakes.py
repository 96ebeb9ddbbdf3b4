"""Eviction of pending TLS handshakes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ripieno.cluster.worker_connections.tls_proxy import (
    KNOWN_ORIGIN_S,
    MAX_HANDSHAKES,
    MAX_PER_ORIGIN,
    NEW_ORIGIN_S,
    PendingHandshakes,
    get_origin,
)


@given(st.lists(st.integers(0, 99), max_size=300))
def test_every_connection_is_admitted_and_the_total_is_bounded(origins: list[int]) -> None:
    handshakes, pending = PendingHandshakes(), dict[int, int]()
    for peer, origin in enumerate(origins):
        evicted = handshakes.register(peer, str(origin))
        pending[peer] = origin
        if evicted is not None:
            assert isinstance(evicted, int)
            del pending[evicted]
        assert peer in pending
        assert len(pending) <= MAX_HANDSHAKES
        assert list(pending.values()).count(origin) <= MAX_PER_ORIGIN


def test_the_oldest_handshake_of_the_same_origin_is_evicted() -> None:
    handshakes = PendingHandshakes()
    assert handshakes.register("elsewhere", "b") is None
    assert [handshakes.register(peer, "a") for peer in range(MAX_PER_ORIGIN + 2)] == [None] * MAX_PER_ORIGIN + [0, 1]


def test_handshakes_from_a_known_sites_origin_are_not_evicted_for_unknown_ones() -> None:
    handshakes = PendingHandshakes()
    handshakes.record_site_origin("north", "site")
    handshakes.register("north again", "site")
    evicted = [handshakes.register(peer, str(peer % 63)) for peer in range(10 * MAX_HANDSHAKES)]
    assert "north again" not in evicted
    assert (handshakes.patience_s("site"), handshakes.patience_s("0")) == (KNOWN_ORIGIN_S, NEW_ORIGIN_S)


def test_a_closed_handshake_frees_its_slot() -> None:
    handshakes = PendingHandshakes()
    for peer in range(3 * MAX_PER_ORIGIN):
        assert handshakes.register(peer, "a") is None
        handshakes.discard(peer)
        handshakes.discard(peer)


@pytest.mark.parametrize(
    ("host", "origin"),
    [
        ("192.0.2.7", "192.0.2.7"),
        ("::ffff:192.0.2.7", "192.0.2.7"),
        ("2001:db8:1:2:3:4:5:6", "2001:db8:1:2::/64"),
        ("fe80::1%eth0", "fe80::/64"),
    ],
)
def test_an_origin_is_an_ipv4_address_or_an_ipv6_prefix(host: str, origin: str) -> None:
    assert get_origin(host) == origin
