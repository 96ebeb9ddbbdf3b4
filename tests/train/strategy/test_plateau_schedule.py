"""The plateau schedule, against torch's ReduceLROnPlateau."""

from __future__ import annotations

from typing import Literal

import torch
from hypothesis import given
from hypothesis import strategies as st

from ripieno.orchestrator.train.strategy.reduce_lr_on_plateau import OnPlateau, Plateau

METRICS = st.one_of(st.floats(-10, 10), st.sampled_from([0.0, 1.0, float("nan")]))


@given(
    metrics=st.lists(METRICS, max_size=30),
    mode=st.sampled_from(["min", "max"]),
    factor=st.sampled_from([0.1, 0.3, 0.5]),
    patience=st.integers(0, 3),
    threshold=st.sampled_from([0.0, 1e-4, 0.1]),
    cooldown=st.integers(0, 3),
    min_lr=st.sampled_from([0.0, 1e-3]),
)
def test_the_learning_rates_are_torchs_bit_for_bit(
    metrics: list[float],
    mode: Literal["min", "max"],
    factor: float,
    patience: int,
    threshold: float,
    cooldown: int,
    min_lr: float,
) -> None:
    settings = {"name": "sgd", "lr": 0.1, "groups": [{"match": "head.*", "lr": 0.7}, {"match": "*.bias"}]}
    parameters = [{"params": [torch.zeros(1)], "lr": lr} for lr in (0.1, 0.7)]
    live = torch.optim.SGD(parameters)
    torchs = torch.optim.lr_scheduler.ReduceLROnPlateau(
        live, mode, factor, patience, threshold, cooldown=cooldown, min_lr=min_lr
    )
    rule, plateau = OnPlateau("loss", mode, factor, patience, threshold, cooldown, min_lr), Plateau()
    for metric in metrics:
        torchs.step(metric)
        plateau.observe(metric, rule)
        lowered = rule.reduce(settings, plateau.lowered)
        assert [lowered["lr"], lowered["groups"][0]["lr"]] == [group["lr"] for group in live.param_groups]
        assert lowered["groups"][1] == {"match": "*.bias"}
