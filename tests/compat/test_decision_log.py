"""A release's scheduling decisions replay. In `gpu-queue`, each policy had four commands that waited for four GPUs."""

import re
import sqlite3
from contextlib import closing

import pytest

from tests.compat.public_surface import invoke
from tests.compat.stored_releases import FIFTH


def count_decisions(state):
    with closing(sqlite3.connect(state / "controller/queue.db")) as database:
        return database.execute("SELECT count(*) FROM decisions").fetchone()[0]


def replay_decisions(state, *options):
    """Return the number of replayed decisions, followed by that of the differing ones if there are any."""
    summary = invoke("controller", "replay", "--state", str(state), *options).splitlines()[-1]
    return [int(number) for number in re.findall(r"\d+", summary)]


@pytest.mark.parametrize("name", ["queue", "gpu-queue"])
def test_every_stored_decision_is_made_again(unpack, name):
    state = unpack(FIFTH, state=name)
    stored = count_decisions(state)
    assert stored >= 3
    assert replay_decisions(state) == [stored]


@pytest.mark.parametrize("policy", ["goodput", "fifo"])
def test_another_policy_decides_some_of_them_differently(unpack, policy):
    state = unpack(FIFTH, state="gpu-queue")
    stored = count_decisions(state)
    replayed, differing = replay_decisions(state, "--policy", policy)
    assert 0 < differing < replayed == stored
