"""A late error does not lose the trained model, and a failed run resumes once its cause is fixed."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from torch import Tensor, nn
from torch.utils.data import Dataset, Subset

from ripieno.orchestrator.engine.core.messages import Actions, EventBatch
from ripieno.orchestrator.records.statistics.run_history import read_history
from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome
from ripieno.orchestrator.runs.lifecycle.multi_stage_run import resume_chain, run_chain
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.spec import Spec
from ripieno.trainers import Split
from tests.runs.test_chain import Stages
from tests.runs.test_reported_metrics import SPECS, require_metrics_of_saved_model, scores
from tests.support.digits_runs import open_inline_pool
from tests.support.digits_task import Digits
from tests.support.message_assertions import Mentions
from tests.support.soak_marks import soak_only

pytestmark = pytest.mark.integration

TEST_SAMPLES = 397
BROKEN = set[str]()
"""The parts of the task that are currently broken."""


class LateBugs(Digits):
    """A task with bugs that appear only on some splits or at later steps."""

    calls = 0

    def data(self, split: Split) -> Dataset[Any]:
        found = super().data(split)
        return Subset(found, []) if split is Split.TEST and "no test data" in BROKEN else found

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        LateBugs.calls += 1
        if "loss" in BROKEN and LateBugs.calls > 20:
            raise ValueError("step 20 was not thought of")
        return super().loss(model, batch)

    def metrics(self, model: nn.Module, batch: Any) -> dict[str, float]:
        if "test" in BROKEN and len(batch[0]) == TEST_SAMPLES % 250:
            raise ValueError("a label of the test data is -1")
        return super().metrics(model, batch)


@pytest.fixture(autouse=True)
def nothing_is_broken() -> Iterator[None]:
    BROKEN.clear()
    LateBugs.calls = 0
    yield
    BROKEN.clear()


def make_spec(name: str, state: Path, **more: Any) -> Spec:
    common = {
        "task": "tests.runs.test_failures_after_training:LateBugs",
        "state": str(state),
        "tracking": {"enabled": False},
    }
    return check({**common, **SPECS[name], **more})


@pytest.mark.parametrize("name", ["federate", "merge", *soak_only("train, stopped early", "search", "search, autohas")])
@pytest.mark.usefixtures("accepts_chance")
def test_a_failed_test_evaluation_keeps_the_model_and_is_redone_on_resume(tmp_path: Path, name: str) -> None:
    BROKEN.add("test")
    failed = start(make_spec(name, tmp_path), open_pool=open_inline_pool)
    assert failed.outcome == "failed"
    assert "a label of the test data is -1" in failed.reason
    assert "resume" in failed.reason
    assert failed.model_file is not None
    known = scores(failed.model_file)
    scored = {metric: value for metric, value in failed.metrics.items() if metric != "loss"}  # the last round's
    assert all(value == pytest.approx(known[metric], rel=1e-5) for metric, value in scored.items())
    assert not [metric for metric in failed.metrics if metric.startswith("test_")]
    assert resume(failed.folder, open_pool=open_inline_pool).outcome == "failed"
    BROKEN.clear()
    done = resume(failed.folder, open_pool=open_inline_pool)
    require_metrics_of_saved_model(done)
    assert done.weights_sha256 == failed.weights_sha256
    assert done.rounds >= failed.rounds
    again = replay(done.folder)
    assert again.same
    assert again.journalled_sha256 == done.weights_sha256


def test_a_run_that_failed_midway_resumes_once_the_cause_is_fixed(tmp_path: Path) -> None:
    whole = start(make_spec("train", tmp_path), open_pool=open_inline_pool)
    BROKEN.add("loss")
    LateBugs.calls = 0
    failed = start(make_spec("train", tmp_path), open_pool=open_inline_pool)
    assert (failed.outcome, failed.model_file) == ("failed", None)
    assert failed.reason == Mentions("ValueError … step 20")
    assert 0 < failed.rounds < whole.rounds
    for calls, where in ((0, "gradient"), (20, "recomputing")):
        LateBugs.calls = calls
        again = resume(failed.folder, open_pool=open_inline_pool)
        assert again.outcome == "failed"
        assert "step 20 was not thought of" in again.reason
        assert where in again.reason
    BROKEN.clear()
    done = resume(failed.folder, open_pool=open_inline_pool)
    require_metrics_of_saved_model(done)
    assert done.done == whole.done
    assert load_outcome(done.folder) == done
    assert replay(done.folder).same
    summary = read_history(done.folder).observer.summary
    assert not summary.failovers.engine_s  # the engine failed; it was not killed
    assert resume(done.folder, open_pool=open_inline_pool) == done


def test_a_chain_resumes_at_the_failed_stage(tmp_path: Path) -> None:
    BROKEN.add("test")
    chain = make_spec("merge", tmp_path, then=[{"federate": {"workers": 2, "clients": 3, "rounds": 1}}])
    failed = run_chain(chain, do=Stages(10**9).execute, name="c")
    assert (failed.outcome, failed.done) == ("failed", 0.0)
    assert failed.reason == Mentions("test")
    assert failed.model_file is not None
    BROKEN.clear()
    done = resume_chain(tmp_path / "c", do=Stages(10**9).execute)
    assert (done.outcome, done.done) == ("done", 2.0)


class ResultsBlocker:
    """Creates a file where the run's plots and tables belong."""

    def __init__(self, state: Path) -> None:
        self.state = state

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        for folder in self.state.iterdir():
            (folder / "results").write_text("")


@pytest.mark.parametrize("name", ["federate", *soak_only("train", "search", "merge")])
def test_plotting_errors_do_not_fail_the_run(tmp_path: Path, name: str) -> None:
    done = start(make_spec(name, tmp_path), open_pool=open_inline_pool, observers=[ResultsBlocker(tmp_path)])
    require_metrics_of_saved_model(done)
    missing = [text for label, text in done.rows if label == "not written"]
    assert missing
    assert all("FileExistsError" in text for text in missing)


def test_without_test_data_the_model_is_reported_with_validation_metrics(tmp_path: Path) -> None:
    BROKEN.add("no test data")
    done = start(make_spec("train", tmp_path), open_pool=open_inline_pool)
    assert done.outcome == "done"
    assert done.metrics.keys() - {"loss"} == {"validation_accuracy", "validation_loss"}
