"""FedNova, FedAWA, robust rules, server optimizers and FedProx, beyond the contract suite."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from scipy.stats import trim_mean
from torch import Tensor

from ripieno.testing.federated_rounds import Federation
from ripieno.trainers import fingerprint
from ripieno.trainers.aggregation import AggregationResult, Cohort, Update, make_rule
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS

ZERO = torch.zeros(3, dtype=torch.float64)


def combined(rule: dict[str, Any], clients: Sequence[Tensor], reaches: Sequence[float] = ()) -> AggregationResult:
    """Aggregate from zero weights. Client i, counted from 1, has i samples."""
    base = {PARAMETERS: torch.zeros_like(clients[0])}
    updates = [
        Update(n, str(n), float(n), {PARAMETERS: sent}, base, reach=reaches[n - 1] if reaches else 1.0)
        for n, sent in enumerate(clients, start=1)
    ]
    return make_rule(rule).combine(Cohort(base, updates, len(updates)), None)  # type: ignore[arg-type]


clients_numbers = st.integers(1, 9).flatmap(
    lambda count: st.lists(
        st.lists(st.floats(-10, 10, width=32), min_size=3, max_size=3), min_size=count, max_size=count
    )
)


@given(clients_numbers, st.sampled_from([0.0, 0.2, 0.4]))
def test_median_and_trimmed_mean_are_numpys_and_scipys(numbers: list[list[float]], part: float) -> None:
    clients = [torch.tensor(row, dtype=torch.float64) for row in numbers]
    median = combined({"name": "median"}, clients).weights[PARAMETERS]
    trimmed = combined({"name": "trimmed_mean", "part": part}, clients).weights[PARAMETERS]
    assert median.numpy() == pytest.approx(np.median(numbers, axis=0))
    assert trimmed.numpy() == pytest.approx(trim_mean(numbers, part, axis=0))


@pytest.mark.parametrize(
    "rule",
    [
        {"name": "median"},
        {"name": "trimmed_mean", "part": 0.25},
        {"name": "geometric_median"},
        {"name": "krum", "byzantine": 2, "keep": 4},
    ],
    ids=lambda rule: str(rule["name"]),
)
@pytest.mark.parametrize("outlier", [50.0, 1e12])
def test_two_arbitrary_outliers_of_nine_cannot_move_the_result_far(rule: dict[str, Any], outlier: float) -> None:
    torch.manual_seed(0)
    honest = [0.1 * torch.randn(3, dtype=torch.float64) for _ in range(7)]
    weights = combined(rule, [ZERO + outlier, ZERO + outlier, *honest]).weights[PARAMETERS]
    assert weights.norm() < 0.3


def test_krum_reports_the_clients_that_it_kept() -> None:
    found = combined({"name": "krum", "byzantine": 1, "keep": 2}, [ZERO, ZERO + 9, ZERO, ZERO + 1, ZERO + 1])
    assert found.metrics == {"kept.1": 1, "kept.2": 0, "kept.3": 1, "kept.4": 0, "kept.5": 0}


def test_fednova_weights_ten_local_steps_no_more_than_one() -> None:
    """Clients with (y - 1)²/2 and (y + 1)²/2 agree at 0, where FedAvg's fixed point is 0.82."""
    lr, weights = 1e-3, 0.0

    def trained(target: float, steps: int) -> float:
        return target + (weights - target) * (1 - lr) ** steps

    for _ in range(3000):
        base = torch.tensor([weights], dtype=torch.float64)
        sent = [torch.tensor([trained(target, steps)], dtype=torch.float64) for target, steps in ((-1, 1), (1, 10))]
        updates = [
            Update(n, str(n), 1.0, {PARAMETERS: one}, {PARAMETERS: base}, reach=lr * steps)
            for n, (one, steps) in enumerate(zip(sent, (1, 10), strict=True))
        ]
        next_ = make_rule({"name": "fednova"}).combine(Cohort({PARAMETERS: base}, updates, 2), None)  # type: ignore[arg-type]
        weights = float(next_.weights[PARAMETERS])
    assert weights == pytest.approx(-0.002, abs=1e-3)


def test_fedawa_favors_agreeing_clients_per_the_papers_formulas() -> None:
    """The oracle is the objective's analytic gradient and Adam, in NumPy."""
    random = np.random.default_rng(0)
    weights, drawn = random.normal(size=8), random.normal(size=(4, 8))
    sent = weights + np.vstack([1 + 0.1 * drawn, np.full(8, -3.0)])
    moved = sent - weights
    turned = 1 - sent @ weights / np.linalg.norm(sent, axis=1) / np.linalg.norm(weights)
    logits, mean, mean_square = np.zeros(5), np.zeros(5), np.zeros(5)
    for step in range(1, 8):
        shares = np.exp(logits) / np.exp(logits).sum()
        deviations = moved - shares @ moved
        distances = np.linalg.norm(deviations, axis=1)
        by_share = distances + turned - moved @ ((shares / distances) @ deviations)
        gradient = shares * (by_share - shares @ by_share)
        mean, mean_square = 0.5 * mean + 0.5 * gradient, 0.999 * mean_square + 0.001 * gradient**2
        logits -= 0.05 * mean / (1 - 0.5**step) / (np.sqrt(mean_square / (1 - 0.999**step)) + 1e-8)
    expected = np.exp(logits) / np.exp(logits).sum()

    base = {PARAMETERS: torch.tensor(weights)}
    updates = [Update(n, str(n), 1.0 + n, {PARAMETERS: torch.tensor(row)}, base) for n, row in enumerate(sent)]
    found = make_rule({"name": "fedawa", "steps": 7, "lr": 0.05}).combine(Cohort(base, updates, 5), None)  # type: ignore[arg-type]
    assert list(found.metrics.values()) == pytest.approx(expected)
    assert found.weights[PARAMETERS].numpy() == pytest.approx(expected @ sent)
    assert expected[4] < 0.2 < expected[:4].min()


@pytest.mark.parametrize("optimizer", [{"name": "sgd", "lr": 1.0, "momentum": 0.9}, {"name": "adam", "lr": 0.01}])
def test_a_server_optimizer_equals_torchs_on_the_aggregated_update(optimizer: dict[str, Any]) -> None:
    federation = Federation({"name": "fedavg"}, server_optimizer=optimizer)
    live = torch.nn.Parameter(federation.weights[PARAMETERS].clone())
    optimizer_class = {"sgd": torch.optim.SGD, "adam": torch.optim.Adam}[optimizer["name"]]
    plain = optimizer_class([live], **{name: value for name, value in optimizer.items() if name != "name"})
    for _ in range(3):
        before, alone = federation.weights, Federation({"name": "fedavg"})
        alone.weights, alone.work_id = before, federation.work_id
        alone.round([0, 1, 2])
        federation.round([0, 1, 2])
        live.grad = before[PARAMETERS] - alone.weights[PARAMETERS]
        plain.step()
        assert fingerprint({"w": federation.weights[PARAMETERS]}) == fingerprint({"w": live.detach()})


def test_fedprox_equals_a_loss_with_a_proximal_term() -> None:
    """The optimum for ½·a·(y - b)² is (a·b + μ·w)/(a + μ)."""
    from tests.federate.trainers.test_scaffold import quadratics, task_of

    federation = quadratics(1, rule={"name": "fedavg"}, steps=400)
    federation.proximal = 2.0
    outputs, _ = federation.local_update(0)
    task, (own,) = task_of(federation), federation.context.clients(_iid())[0].tolist()
    expected = task.curvatures[own] * task.targets[own] / (task.curvatures[own] + 2.0)
    torch.testing.assert_close(outputs["update"][PARAMETERS], expected)


def _iid() -> Any:
    from ripieno.trainers.data.client_partition import Iid

    return Iid(5, 1)


@pytest.mark.parametrize("faulty", [0, 3])
@pytest.mark.parametrize(
    "rule",
    [{"name": name} for name in ("median", "trimmed_mean", "geometric_median", "krum")] + [{"name": "krum", "keep": 5}],
    ids=str,
)
def test_robust_rules_resist_outliers_in_buffers_alone(rule: dict[str, Any], faulty: int) -> None:
    def model(client: int) -> dict[str, Tensor]:
        is_faulty = client == faulty
        return {
            PARAMETERS: ZERO + (0.3 if is_faulty else 0.1 * client),
            "buffer.running_var": torch.full((2,), 1e6 if is_faulty else 1 + 0.01 * client),
            "buffer.steps": torch.tensor(10**9 if is_faulty else client),
            "buffer.table": torch.tensor([9, 9] if is_faulty else [0, 1]),
        }

    updates = [Update(client, str(client), 1.0, model(client), model(1)) for client in range(7)]
    weights = make_rule(rule).combine(Cohort(model(1), updates, 7), None).weights  # type: ignore[arg-type]
    assert all(1 <= variance <= 1.06 for variance in weights["buffer.running_var"].tolist())
    assert int(weights["buffer.steps"]) < 7
    assert weights["buffer.table"].tolist() == [0, 1]


@pytest.mark.parametrize(("rule", "enough"), [({"name": "trimmed_mean"}, 5), ({"name": "krum", "byzantine": 2}, 7)])
def test_a_robust_rule_warns_of_too_few_clients(rule: dict[str, Any], enough: int) -> None:
    assert f" {enough} clients" in make_rule(rule).check_cohort_size(enough - 1)
    assert not make_rule(rule).check_cohort_size(enough)
