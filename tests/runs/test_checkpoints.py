"""Checkpoint files and early stopping, on a small real task."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from safetensors.torch import load_file

from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.trainers import fingerprint
from ripieno.trainers.weights.model_description import read_model_arguments
from tests.support.digits_runs import StopAfter, digits_spec, make_virtual_opener, open_inline_pool
from tests.support.soak_marks import soak_only

pytestmark = pytest.mark.integration


EVERY = {"checkpoints": {"every": {"epochs": 0.5}, "keep": 2, "best": {}}, "evaluate_every": {"epochs": 0.5}}


def files(run: Path) -> list[str]:
    return sorted(file.name for file in (run / "checkpoints").iterdir())


def test_the_newest_and_best_checkpoints_are_saved_and_loadable(tmp_path: Path) -> None:
    outcome = start(digits_spec(tmp_path, **EVERY), open_pool=open_inline_pool)
    assert files(outcome.folder) == ["best.safetensors", "step-00000009.safetensors", "step-00000012.safetensors"]
    for name in files(outcome.folder):
        file = outcome.folder / "checkpoints" / name
        assert load_file(file).keys() == load_file(outcome.folder / "model.safetensors").keys()
        assert read_model_arguments(file) == {}


def test_a_resumed_run_has_the_checkpoints_of_an_uninterrupted_one(tmp_path: Path) -> None:
    whole = start(digits_spec(tmp_path / "whole", **EVERY), open_pool=open_inline_pool, name="r")
    spec = digits_spec(tmp_path / "cut", **EVERY)
    cut = start(spec, open_pool=open_inline_pool, name="r", stop=(stop := StopAfter(25)), observers=[stop])
    assert cut.outcome == "interrupted"
    (cut.folder / "checkpoints" / "step-00000001.safetensors").touch()  # left by a killed engine
    resumed = resume(cut.folder, open_pool=open_inline_pool)
    assert files(resumed.folder) == files(whole.folder)
    for name in files(whole.folder):
        both = [load_file(run.folder / "checkpoints" / name) for run in (whole, resumed)]
        assert fingerprint(both[0]) == fingerprint(both[1])


def test_a_failed_checkpoint_write_does_not_stop_the_run(tmp_path: Path) -> None:
    (tmp_path / "r").mkdir()
    spec = digits_spec(tmp_path / "state", **EVERY)

    class Blocks:
        """Puts a file where the folder of checkpoints would be."""

        def observe(self, batch: Any, actions: Any) -> None:
            folder = tmp_path / "state" / "r" / "checkpoints"
            if not folder.exists():
                folder.touch()

    outcome = start(spec, open_pool=open_inline_pool, name="r", observers=[Blocks()])
    assert outcome.outcome == "done"


OPTION_SETS: dict[str, dict[str, Any]] = {
    "interrupt": {"late": "interrupt", "micro_batch_size": 10, "quorum": "dynamic", "epochs": 4},
    "float16": {
        "epochs": 4,
        "precision": "float16",
        "average": "ema",
        "learning_rate_rule": "proportional",
        "quorum": "rate",
    },
    "local sgd": {"local_steps": 4, "epochs": 6, "quorum": "dynamic", "optimizer": {"name": "sgd", "lr": 0.1}},
    "local adamw": {
        "local_steps": 4,
        "epochs": 12,
        "quorum": "rate",
        "optimizer": {"name": "adamw", "lr": 0.003},
        "learning_rate_schedule": {"name": "CosineAnnealingLR", "T_max": 20},
    },
    "lawa and knee": {
        "epochs": 5,
        "average": {"lawa": {"checkpoints": 3, "every": {"epochs": 0.5}}},
        "learning_rate_rule": "knee",
    },
    "early stopping": {
        "optimizer": {"name": "adamw", "lr": 0.003},
        "quorum": "dynamic",
        "early_stopping": {},
        "epochs": 6,
    },
}


@pytest.mark.parametrize(
    "exchange", ["interrupt", "float16", "local sgd", *soak_only("local adamw", "lawa and knee", "early stopping")]
)
@pytest.mark.slow
def test_training_with_many_options_learns_the_digits(tmp_path: Path, exchange: str) -> None:
    outcome = start(digits_spec(tmp_path, **OPTION_SETS[exchange]), open_pool=make_virtual_opener())
    assert outcome.outcome == "done", outcome.reason
    assert outcome.metrics["test_accuracy"] > 0.8  # chance is 0.1
