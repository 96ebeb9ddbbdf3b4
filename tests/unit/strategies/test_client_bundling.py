"""When a round's clients are bundled."""

import pytest

from ripieno.orchestrator.verbs.federate.strategy.client_bundling import ClientBundling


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
