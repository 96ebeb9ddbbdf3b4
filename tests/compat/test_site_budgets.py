"""What a release's site has spent of its privacy budget stays spent.

The stored site has trained for two rounds of ten DP-SGD steps. The limit in its accepted spec allows three rounds.
"""

import json

import pytest

from ripieno.orchestrator.federate.sites.privacy_budget import PrivacyBudget
from ripieno.orchestrator.federate.sites.site_errors import Refusal
from tests.compat.stored_releases import SEVENTH
from tests.support.forked_command import start_command
from tests.support.ports import free_port
from tests.support.remote_worker import wait_until
from tests.support.sites import HOST, make_authority

PATIENCE_S = 250.0


def read_events(records):
    return [(event.part, event.times, event.noise_multiplier) for event in PrivacyBudget(records, None).read_events()]


def list_updates(records):
    """Return the logged answers to requests for training, without a line that is still being written."""
    *lines, _ = (records / "sent.jsonl").read_text().split("\n")
    return [answer for answer in map(json.loads, lines) if answer["operation"] == "local_update"]


def test_a_stored_budget_is_read_and_is_not_replaced_by_a_new_one(unpack):
    records = unpack(SEVENTH, state="site") / "records"
    with pytest.raises(Refusal):
        PrivacyBudget(records, None).create()
    assert read_events(records) == [(0.1, 20, 2.0)]


@pytest.mark.slow
def test_an_upgraded_site_trains_only_for_the_rest_of_its_budget(unpack, project):
    records = unpack(SEVENTH, state="site") / "records"
    earlier = list_updates(records)
    make_authority(project / "certificates", "north")
    address, spec = f"{HOST}:{free_port()}", "site/accepted.json"
    serve = ["run", spec, "--name", "again", "--serve", address]
    join = ["site", "join", address, "--data", ".", "--certificates", "certificates/site-north", "--spec", spec]
    with (
        start_command(*serve, output=project / "server.log", folder=project),
        start_command(*join, "--state", str(records), output=project / "site.log", folder=project) as site,
    ):
        wait_until(lambda: len(list_updates(records)) >= 4 or site.poll() is not None, PATIENCE_S)
    updates = list_updates(records)
    assert len(updates) >= 4, site.read_output()
    first, second, allowed, *refused = updates
    assert [first, second] == earlier
    assert (allowed["run"], allowed["error"], allowed["charged"]["times"]) == ("again", None, 10)
    assert all(answer["error"] and not answer["tensors"] and not answer["charged"] for answer in refused)
    assert read_events(records) == [(0.1, 30, 2.0)]
