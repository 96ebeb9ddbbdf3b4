"""The simulated exchange: the time that links, model size and the exchange type add to a round."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from ripieno import simulate
from ripieno.orchestrator.runs.simulation import Assumptions, CannotSimulate
from ripieno.orchestrator.runs.simulation.communication_time_model import (
    PAYLOAD_SHARE,
    Network,
    estimate_control,
    estimate_exchange,
)
from ripieno.orchestrator.spec import Spec
from tests.support.digits_runs import digits_spec

FOUR_HOSTS = Network(8e9 / PAYLOAD_SHARE, 0.0, hosts=4, workers=4)  # 1 GB/s


def estimate_s(assumed: dict[str, Any] | None = None, **train: Any) -> float:
    spec = Spec.model_validate({"task": "some:Task", "train": {"workers": 8, **train}})
    return estimate_exchange(spec, Assumptions("constant", link_gbps=1.0, **assumed or {}), 1e7, gradient_s=0.5)[0]


@pytest.mark.parametrize(("backward_s", "exposed_s"), [(0.0, 1.5), (1.0, 0.6), (1.5, 0.15), (100.0, 0.15)])
def test_backward_hides_the_all_reduce_except_for_its_last_bucket(backward_s: float, exposed_s: float) -> None:
    assert FOUR_HOSTS.estimate_collective_s(1e9, 10, backward_s) == pytest.approx(exposed_s)


def test_central_exchange_traffic_matches_the_testbed() -> None:
    counted_bytes = 442e6  # on the engine's link in `benchmarks multi_node`, with 10M parameters and AdamW
    assert FOUR_HOSTS.estimate_central_s(40e6) * 1e9 == pytest.approx(counted_bytes, rel=0.01)


def test_central_exchange_time_grows_with_workers_and_collective_is_bounded() -> None:
    assert estimate_s(workers=512, exchange="central") > 40 * estimate_s(exchange="central")
    assert estimate_s() < estimate_s(workers=512) < 1.5 * estimate_s()


def test_each_setting_moves_the_time_in_its_direction() -> None:
    usual_s = estimate_s()
    assert estimate_s({"hosts": 1}) == 0 < estimate_s(exchange_dtype="bfloat16") < usual_s
    assert usual_s < estimate_s(micro_batch_size=16) < estimate_s(local_steps=4)
    assert usual_s < estimate_s({"link_latency_seconds": 0.001})


@pytest.mark.parametrize("compute", [False, True])
@pytest.mark.parametrize("exchange", ["collective", "central"])
@pytest.mark.slow
def test_every_round_is_longer_by_the_exchange_time(tmp_path: Path, exchange: str, compute: bool) -> None:
    spec = digits_spec(tmp_path, workers=2, batch_size=200, epochs=1, exchange=exchange)
    given: dict[str, Any] = {"latency": "constant", "step_seconds": 0.5, "link_gbps": 0.001, "compute": compute}
    row = simulate(spec, **given, parameters=1e5).row("full")
    exchange_s, _ = estimate_exchange(spec, Assumptions(**given), 1e5, 0.5)
    assert exchange_s > 1
    assert row.finish_s == pytest.approx(
        row.rounds * (0.5 + exchange_s + estimate_control(spec, Assumptions(**given), 0.5 + exchange_s)[0])
    )


def test_the_model_size_defaults_to_that_of_the_tasks_model(tmp_path: Path) -> None:
    spec = digits_spec(tmp_path, workers=2, batch_size=200, epochs=1)
    row = simulate(spec, latency="constant", step_seconds=0.5, link_gbps=1e-5, compute=True).row("full")
    assert row.finish_s > row.rounds * 1.0


@pytest.mark.parametrize(
    ("assumed", "option"),
    [
        ({"latency": "constant", "hosts": 2}, "--link-gbps"),
        ({"latency": "constant", "link_gbps": 0.0}, "--link-gbps"),
        ({"latency": "constant", "link_gbps": 1.0, "parameters": float("nan")}, "--parameters"),
        ({"latency": "constant", "link_gbps": 1.0, "link_latency_seconds": -1.0}, "--link-latency"),
        ({"trace": Path("run"), "link_gbps": 1.0}, "--trace"),
    ],
)
def test_impossible_networks_are_refused(assumed: dict[str, Any], option: str) -> None:
    with pytest.raises(CannotSimulate, match=option):
        Assumptions(**assumed)


def test_settings_that_the_network_model_lacks_are_rejected() -> None:
    with pytest.raises(CannotSimulate, match="--hosts"):
        estimate_s({"hosts": 9})
    with pytest.raises(CannotSimulate, match="compression"):
        estimate_s(compression="top_k")
