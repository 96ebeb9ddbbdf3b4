"""When a round's clients are bundled."""

from heapq import heapreplace
from random import Random

import pytest

from ripieno.orchestrator.federate.strategy.client_bundling import (
    MAX_BUNDLE_CLIENTS,
    MAX_BUNDLE_S,
    OVERHEAD_S,
    ClientBundling,
)


def plan(sizes, paces_s, *, known=True):
    paces_s = {f"worker-{number}": pace_s for number, pace_s in enumerate(paces_s)}
    bundling = ClientBundling(paces_s, min(sizes), max(sizes))
    return bundling.plan([*map(str, range(len(sizes)))], sizes if known else [], set(paces_s), equal_steps=False)


def test_quick_clients_are_dealt_evenly_by_size():
    sizes = [900, 100, 200, 300, 400, 100, 100, 100]
    bundles = plan(sizes, [1e-5, 1e-5])
    assert sorted(client for bundle in bundles for client in bundle) == [*"01234567"]
    assert [sum(sizes[int(client)] for client in bundle) for bundle in bundles] == [1100, 1100]


@pytest.mark.parametrize(
    ("sizes", "paces_s", "known"),
    [
        pytest.param([600] * 10, [1e-3] * 2, True, id="slow clients"),
        pytest.param([600] * 10, [3e-5, 9e-5], True, id="a slow worker"),
        pytest.param([600] * 10, [3e-5] * 10, True, id="a worker for each client"),
        pytest.param([60, 600] * 5, [3e-5] * 2, False, id="unknown, unequal sizes"),
    ],
)
def test_clients_stay_alone_where_a_bundle_might_be_slower(sizes, paces_s, known):
    assert not plan(sizes, paces_s, known=known)


def compute_round_s(bundles, clients_s):
    ends_s = [(0.0, worker) for worker in range(len(clients_s))]
    for bundle in bundles:
        end_s, worker = ends_s[0]
        heapreplace(ends_s, (end_s + len(bundle) * clients_s[worker] + OVERHEAD_S, worker))
    return max(ends_s)[0]


@pytest.mark.parametrize("spread", [0.0, 0.15, 0.4])
@pytest.mark.parametrize(("clients", "workers", "client_s"), [(10, 2, 0.018), (50, 2, 0.013), (400, 16, 0.005)])
def test_bundles_save_time_when_the_workers_speeds_keep_changing(clients, workers, client_s, spread):
    random = Random(0)
    singles = [[client] for client in range(clients)]
    clients_s = [client_s] * workers
    bundled_s = alone_s = 0.0
    for _ in range(100):
        bundles = plan([1] * clients, clients_s) or singles
        clients_s = [
            old_s if random.random() < 0.6 else client_s * random.lognormvariate(0, spread) for old_s in clients_s
        ]
        bundled_s += compute_round_s(bundles, clients_s)
        alone_s += compute_round_s(singles, clients_s)
    assert bundled_s < alone_s


@pytest.mark.parametrize("client_s", [0.0, 1e-6, 0.01])
def test_a_large_round_has_each_client_once_in_bounded_bundles(client_s):
    bundles = plan([1] * 3000, [client_s] * 3)
    assert sorted(int(client) for bundle in bundles for client in bundle) == [*range(3000)]
    longest = max(map(len, bundles))
    assert longest <= MAX_BUNDLE_CLIENTS
    assert (longest - 1) * client_s <= MAX_BUNDLE_S
