"""`no` and `off` are strings in YAML 1.2, so they are rejected wherever a signature expects a bool."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from torch import nn, optim

from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.spec import SpecInvalid
from ripieno.orchestrator.spec.validation_errors import format_keys
from tests.support.invalid_tasks import Good

SGD = "name: sgd, lr: 0.1, momentum: 0.9"
ONE_CYCLE = "name: OneCycleLR, max_lr: 0.1, total_steps: 100"


class Forwarding(optim.SGD):
    def __init__(self, params: Any, **options: Any) -> None:
        super().__init__(params, **options)


class Switched(Good):
    def model(self, bias: bool = True, norm=False, padding: bool | str = False, **more: Any) -> nn.Module:  # type: ignore[override, no-untyped-def]
        return super().model()


def list_rejected(verb: str, section: str, folder: Path) -> list[str]:
    file = folder / "spec.yaml"
    file.write_text(f"task: {__name__}:Switched\nstate: {folder / 'runs'}\n{verb}: {{workers: 1, {section}}}\n")
    try:
        check(file)
    except SpecInvalid as invalid:
        return [format_keys(problem.keys) for problem in invalid.problems]
    return []


@pytest.mark.parametrize(
    ("key", "section"),
    [
        ("train.model.bias", "model: {bias: no}"),
        ("train.model.bias", "model: {bias: flase}"),
        ("train.model.norm", "model: {norm: Off}"),
        ("train.optimizer.nesterov", f"optimizer: {{{SGD}, nesterov: no}}"),
        ("train.optimizer.maximize", f"optimizer: {{name: '{__name__}:Forwarding', lr: 0.1, maximize: no}}"),
        ("train.optimizer.foreach", f"optimizer: {{{SGD}, foreach: None}}"),
        ("train.optimizer.groups.0.nesterov", f"optimizer: {{{SGD}, groups: [{{match: '*bias', nesterov: no}}]}}"),
        ("train.outer_optimizer.nesterov", f"local_steps: 2, outer_optimizer: {{{SGD}, nesterov: 'false'}}"),
        ("train.learning_rate_schedule.three_phase", f"learning_rate_schedule: {{{ONE_CYCLE}, three_phase: no}}"),
        (
            "federate.local.optimizer.nesterov",
            f"clients: 2, aggregation: fedavg, local: {{optimizer: {{{SGD}, nesterov: no}}}}",
        ),
        ("search.space.model.bias", "space: {model.bias: {choice: [yes, no]}}"),
        ("search.space.optimizer.nesterov", "space: {optimizer.nesterov: {choice: [on, off]}}"),
        ("merge.parents.optimizer.nesterov", f"parents: {{optimizer: {{{SGD}, nesterov: no}}}}"),
    ],
)
def test_a_string_that_would_count_as_true_is_rejected(key: str, section: str, tmp_path: Path) -> None:
    assert list_rejected(key.partition(".")[0], section, tmp_path) == [key]


@pytest.mark.parametrize("model", ["bias: false", "bias: yes", "norm: batch", "padding: no", "language: nb"])
def test_other_strings_are_accepted(model: str, tmp_path: Path) -> None:
    assert list_rejected("train", f"model: {{{model}}}", tmp_path) == []


@pytest.mark.parametrize(
    ("section", "keys"),
    [
        ("train: model: {shortcut: no, padding: no, pooling: none}", ["train.model.shortcut"]),
        ("train: model: {encoder: {layers: [{bias: Off}]}}", ["train.model.encoder.layers.0.bias"]),
        ("search: space: {model.shortcut: {choice: [yes, no]}}", ["search.space.model.shortcut"]),
    ],
)
def test_a_boolean_word_for_an_argument_of_unknown_type_is_rejected(section, keys, tmp_path):
    assert [*dict.fromkeys(list_rejected(*section.split(": ", 1), tmp_path))] == keys
