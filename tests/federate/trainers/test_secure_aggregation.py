"""Secure aggregation gives the exact sum under dropouts, and a minority cannot unmask it."""

from __future__ import annotations

from collections.abc import Mapping

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from ripieno.trainers.errors import SecureSumRefused
from ripieno.trainers.secure_aggregation import Party, combine_shares, split_secret, unmask_sum

SITES = [f"site-{number}" for number in range(7)]
THRESHOLD = 4


def hidden(sites: list[str], staying: list[str]) -> tuple[Mapping[str, Party], Mapping[str, Tensor], dict[str, Tensor]]:
    """Return the parties, their vectors and the masked vectors. Only the sites in `staying` share their secrets."""
    parties = {site: Party(site) for site in sites}
    keys = {site: party.keys for site, party in parties.items()}
    sealed = {site: parties[site].share_secrets(keys, THRESHOLD) for site in staying}
    numbers = {site: torch.randint(-(2**60), 2**60, (50,)) for site in staying}
    masked = {
        site: parties[site].mask(numbers[site].clone(), {by: sealed[by][site] for by in staying if by != site})
        for site in staying
    }
    return parties, numbers, masked


@given(st.sets(st.sampled_from(SITES), max_size=3), st.data())
@settings(max_examples=20, deadline=None)
def test_the_sum_covers_all_sites_that_answered(absent: set[str], data: st.DataObject) -> None:
    """Some sites drop out at each step, and four stay to the end."""
    staying = [site for site in SITES if site not in absent]
    parties, numbers, masked = hidden(SITES, staying)
    present = data.draw(st.sets(st.sampled_from(staying), min_size=THRESHOLD))
    openers = data.draw(st.sets(st.sampled_from(sorted(present)), min_size=THRESHOLD))
    dropped = frozenset(staying) - present
    opened = {site: parties[site].reveal_shares(frozenset(present), dropped) for site in openers}
    keys = {site: parties[site].keys for site in SITES}
    total = unmask_sum({site: masked[site] for site in sorted(present)}, keys, sorted(dropped), opened)
    assert torch.equal(total, torch.stack([numbers[site] for site in present]).sum(0))


def test_masked_values_look_random_and_differ_each_time() -> None:
    zeros = torch.zeros(100_000, dtype=torch.int64)
    parties = {site: Party(site) for site in SITES}
    keys = {site: party.keys for site, party in parties.items()}
    sealed = {site: party.share_secrets(keys, THRESHOLD) for site, party in parties.items()}
    one, other = (
        parties[site].mask(zeros.clone(), {by: sealed[by][site] for by in SITES if by != site}) for site in SITES[:2]
    )
    assert not (one == other).any()
    for masked in (one, other):
        bits = (masked[:, None] >> torch.arange(64)) & 1
        assert float((bits.double().mean(0) - 0.5).abs().max()) < 5 * 0.5 / 100_000**0.5


def test_shares_are_revealed_once_and_only_for_a_majority() -> None:
    parties, _, _ = hidden(SITES, SITES)
    all_sites = frozenset(SITES)
    with pytest.raises(SecureSumRefused, match=r"\b3\D+at least 4\b"):
        parties["site-0"].reveal_shares(frozenset(SITES[:3]), frozenset(SITES[3:]))
    first = parties["site-0"].reveal_shares(all_sites, frozenset())
    assert parties["site-0"].reveal_shares(all_sites, frozenset()) == first, "a repeated request gets the same answer"
    with pytest.raises(SecureSumRefused, match="already revealed"):
        parties["site-0"].reveal_shares(all_sites - {"site-6"}, frozenset({"site-6"}))
    with pytest.raises(SecureSumRefused, match=r"\(3\)\D+7 sites"):
        Party("site-0").share_secrets({site: Party(site).keys for site in SITES}, 3)


def test_a_repeated_request_gets_the_same_answer_and_masks_nothing_new() -> None:
    """A restarted server repeats its request. Two answers under one key or mask would reveal their difference."""
    parties = {site: Party(site) for site in SITES}
    keys = {site: party.keys for site, party in parties.items()}
    sealed = {site: party.share_secrets(keys, THRESHOLD) for site, party in parties.items()}
    one, numbers = parties["site-0"], torch.arange(50)
    assert one.share_secrets(keys, THRESHOLD) == sealed["site-0"]
    with pytest.raises(SecureSumRefused, match="server changed"):
        one.share_secrets(keys, THRESHOLD + 1)
    others = {by: sealed[by]["site-0"] for by in SITES[1:]}
    first = one.mask(numbers.clone(), others)
    assert torch.equal(one.mask(numbers.clone(), others), first)
    for values, by in ((numbers + 1, others), (numbers, {site: others[site] for site in SITES[1:5]})):
        with pytest.raises(SecureSumRefused, match="masks were already used"):
            one.mask(values.clone(), by)


@given(st.binary(min_size=32, max_size=32), st.integers(1, 9), st.data())
def test_a_threshold_of_shares_recovers_the_secret(secret: bytes, threshold: int, data: st.DataObject) -> None:
    shares = dict(enumerate(split_secret(secret, range(1, 10), threshold), 1))
    some = data.draw(st.sets(st.sampled_from(sorted(shares)), min_size=threshold))
    assert combine_shares({point: shares[point] for point in some}, 32) == secret
