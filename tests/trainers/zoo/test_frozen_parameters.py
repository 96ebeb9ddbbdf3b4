"""Freezing parameters in the spec equals freezing them in the task, bit for bit, in every verb."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.trainers.weights.model_description import read_model_arguments
from tests.support.digits_runs import open_inline_pool
from tests.support.soak_marks import soak_only
from tests.trainers.zoo.test_whole_runs import AUTOHAS, LOCAL, VERBS, make_spec, require_delivered

pytestmark = pytest.mark.integration


FROZEN = ["0.*", "1.*"]
TRIALS = {"workers": 2, "space": {"optimizer.lr": {"choice": [0.1, 0.01]}}, "metric": "loss", "epochs": 1}
PARENTS = {"count": 2, "batch_size": 4, "optimizer": LOCAL["optimizer"]}
SECTIONS: dict[str, dict[str, Any]] = {
    **{name: verb for name, verb in VERBS.items() if name != "train with an average"},
    "search": {"search": {**TRIALS, "method": "grid", "confirm": None}},
    "autohas": {"search": {**TRIALS, "method": {"autohas": AUTOHAS}, "confirm": {"top": 1, "seeds": 2}}},
    "merge": {"merge": {"workers": 2, "metric": "loss", "parents": PARENTS, "method": "uniform"}},
}


@pytest.mark.parametrize("name", ["train", "federate", "search", *soak_only("local steps", "autohas", "merge")])
def test_freezing_in_the_spec_equals_freezing_in_the_task(tmp_path: Path, name: str) -> None:
    ((verb, section),) = SECTIONS[name].items()
    ours = start(
        make_spec(tmp_path, "NothingFrozen", {verb: {**section, "frozen": FROZEN}}), open_pool=open_inline_pool
    )
    theirs = start(make_spec(tmp_path, "HeadOnly", {verb: section}), open_pool=open_inline_pool)
    require_delivered(ours, "NothingFrozen")
    assert ours.weights_sha256 == theirs.weights_sha256 != ""
    assert ours.model_file is not None
    assert not read_model_arguments(ours.model_file)
