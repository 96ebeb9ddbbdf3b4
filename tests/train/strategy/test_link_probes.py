"""The link check tells a slow link from a busy host, on modeled timings."""

import pytest

from ripieno.orchestrator.train.strategy.all_reduce_state import Answer, Exchange
from ripieno.orchestrator.train.strategy.process_group_membership import Membership


@pytest.mark.parametrize("slowdown", [1, 10])
@pytest.mark.parametrize("late_s", [0, 0.001, 0.005, 0.3])
@pytest.mark.parametrize("gbit_per_s", [1, 100, 400])
def test_only_a_slow_link_excludes_its_host(gbit_per_s, late_s, slowdown):
    exchange, rate = Exchange(gradient_bytes=14e9), gbit_per_s * 125e6
    members = exchange.members
    members.hosts = {f"worker-{number}": f"host-{number}" for number in range(4)}
    members.holders, members.connected = dict.fromkeys(members.hosts), True
    exchange.round_s = 0.4 + 1.5 * exchange.gradient_bytes * slowdown / rate
    membership, total_s = Membership(exchange, 1, lambda *_: False), 0.0
    membership.watch_links(exchange.round_s)
    while members.measurements_due:
        size = membership.request_measurement()["worker-0"]["bytes"]
        total_s += (took_s := size * slowdown / rate + late_s)
        rates = zip(members.hosts, (rate, size / took_s, size / took_s, rate), strict=True)  # into and out of host 1
        membership.take_measurement([Answer(0, worker, {"bytes_per_s": found}) for worker, found in rates])
        assert total_s < 10
    assert list(members.excluded) == (["worker-1"] if slowdown > 1 else [])
