"""Clients keep submitting while the leader's host is cut off."""

import pytest

from benchmarks.controller_load.measure import measure_load
from benchmarks.testbed.namespace_hosts import find_missing_requirement
from tests.support.postgresql import find_programs


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_the_standby_takes_over_and_every_run_is_done_once():
    if missing := find_missing_requirement() or ("" if find_programs() else "PostgreSQL is not installed"):
        pytest.skip(missing)
    targets = {target.name: target for target in measure_load(clients=4, runs=40).targets}
    for name in ("runs lost", "runs started twice", "seconds until the standby leads"):
        assert targets[name].met, targets[name]
