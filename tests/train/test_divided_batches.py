"""Real workers of which one runs out of memory: in the all-reduce, under leases and in a gang."""

import pytest
import torch
from safetensors.torch import load_file

from ripieno._shared.pass_sizes import read_pass_sizes
from ripieno.orchestrator.engine.core.messages import Cause
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.train.strategy.lease_messages import decode_report
from tests.support.digits_runs import open_inline_pool
from tests.support.tight_tasks import HOLDS, WHEN
from tests.train.test_collective_processes import StopAfterRounds, Watcher, Workers, require_replay

pytestmark = pytest.mark.integration

TRAIN = {"workers": 2, "exchange": "collective", "quorum": "full", "batch_size": 16, "epochs": 4}
WIDE = {"width": 800}  # enough parameters for the exchange to overlap with backward


def make_spec(state, resources=None, task="Tight", **train):
    train = {**TRAIN, "optimizer": {"name": "sgd", "lr": 0.01}, **train}
    train["min_workers"] = train["workers"]
    common = {"task": f"tests.support.tight_tasks:{task}", "state": str(state), "tracking": {"enabled": False}}
    return Spec.model_validate({**common, "train": train, "resources": resources or {}})


def list_causes(watcher):
    return {result.failure.cause for result in watcher.results if result.failure}


def list_leased_sizes(watcher):
    """Return the pass sizes of each gradient that a lease has counted."""
    reports = [decode_report(result.report) for result in watcher.results if result.report]
    return [step.pass_sizes.get(block) for report in reports for step in report.steps for block in step.blocks]


def test_one_member_divides_its_batches_under_leases_and_the_run_resumes_and_replays(tmp_path):
    spec, watcher = make_spec(tmp_path, model={"dropout": 0.3}), Watcher()
    workers = Workers({HOLDS: "5"}, only="worker-1")
    cut = start(spec, open_pool=workers.open_pool, observers=[watcher, stop := StopAfterRounds(3)], stop=stop)
    assert cut.outcome == "interrupted"
    sizes = list_leased_sizes(watcher)
    assert {"training": 4} in sizes
    assert None in sizes
    assert not {Cause.OUT_OF_MEMORY, Cause.UNFIT} & list_causes(watcher)
    require_replay(resume(cut.folder, open_pool=Workers({HOLDS: "9"}, only="worker-0").open_pool))


def test_a_backward_pass_that_runs_out_during_the_sum_is_repeated_in_parts(tmp_path):
    spec, watcher = make_spec(tmp_path, model=WIDE, workers=3), Watcher()
    workers = Workers({HOLDS: "5", WHEN: "late backward"})
    outcome = start(spec, open_pool=workers.open_pool, observers=[watcher])
    require_replay(outcome)
    assert Cause.UNFIT in list_causes(watcher)
    assert {"training": 4} in list_leased_sizes(watcher)
    assert not watcher.left


@pytest.mark.parametrize(("exchange", "when"), [("central", "rank 1"), ("collective", "late")])
def test_a_gang_of_which_one_rank_runs_out_gives_the_model_of_whole_batches(tmp_path, exchange, when):
    spec = make_spec(tmp_path, {"per_worker": {"cpu": 2}}, workers=1, trainer="fsdp", exchange=exchange, epochs=1)
    whole, watcher = start(spec, open_pool=Workers().open_pool), Watcher()
    outcome = start(spec, open_pool=Workers({HOLDS: "5", WHEN: when}).open_pool, observers=[watcher])
    require_replay(outcome)
    reported = [read_pass_sizes(result.metrics).get("training") for result in watcher.results]
    assert 4 in reported or {"training": 4} in list_leased_sizes(watcher)
    torch.testing.assert_close(*(load_file(run.folder / "model.safetensors") for run in (outcome, whole)))


@pytest.mark.parametrize(
    "trainer", ["fsdp", pytest.param({"deepspeed": {"stage": 3}}, marks=pytest.mark.soak)], ids=str
)
def test_a_gang_that_runs_out_gives_one_workers_model_with_class_weights(tmp_path, trainer):
    options = {"task": "ClassWeights", "workers": 1, "exchange": "central", "epochs": 1}
    whole = start(make_spec(tmp_path, **options), open_pool=open_inline_pool)
    spec = make_spec(tmp_path, {"per_worker": {"cpu": 2}}, trainer=trainer, **options)
    outcome = start(spec, open_pool=Workers({HOLDS: "5"}).open_pool)
    assert outcome.outcome == "done", outcome.reason
    torch.testing.assert_close(*(load_file(run.folder / "model.safetensors") for run in (outcome, whole)))


def test_a_sharded_model_that_no_dry_run_has_built_is_checked_by_its_ranks(tmp_path):
    spec = make_spec(tmp_path, {"per_worker": {"cpu": 2}}, "Counting", workers=1, trainer="fsdp", exchange="central")
    outcome = start(spec, open_pool=Workers().open_pool)
    assert outcome.outcome == "failed"
    assert "neither saved" in outcome.reason
