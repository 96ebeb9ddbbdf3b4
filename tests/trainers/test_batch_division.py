"""A batch that does not fit is divided: the gradient stays, and the choice is journaled, so that runs replay."""

from pathlib import Path

import pytest
import torch
from pyarrow.parquet import read_table
from safetensors.torch import load_file
from torch.nn.functional import cross_entropy

from ripieno._shared.pass_sizes import PASS_SIZES, read_pass_sizes
from ripieno.orchestrator.engine.core.messages import AUDIT, AUDIT_MACHINE, Cause, Ref, Result, Work
from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.engine.worker_pools.executor_interface import WorkFailed
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.preflight.resume_overrides import override_resources
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.runtime.workers.work_item_execution import make_executor
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.memory_overrides import get_memory_overrides
from ripieno.trainers import Context, Split, fingerprint
from ripieno.trainers.training.batch_division import BatchDivision
from tests.support.digits_runs import StopAfter, open_inline_pool
from tests.support.tight_tasks import HOLDS, SAMPLES, WHEN, Tight

SGD = {"name": "sgd", "lr": 0.1}
STEPS = {"batch_size": 32, "optimizer": SGD}
DROPOUT = {"model": {"dropout": 0.3}}


class Worker:
    """An executor with the first weights of a model."""

    def __init__(self, model=None, task=None, **options):
        self.model, self.values, self.count = model or {}, MemoryValues(), 0
        self.context = Context(task or Tight(), 0, **options)
        self.execute = make_executor(self.values, self.context)
        self.weights = self.execute(Work(0, 0, "init", {}, {"model": self.model}))[0]["weights"]

    def run(self, kind, **params):
        self.count += 1
        work = Work(self.count, 0, kind, {"weights": Ref(self.weights)}, {"model": self.model, **params})
        outputs, metrics = self.execute(work)
        return {name: self.values.get(ref) for name, ref in outputs.items()}, metrics

    def compute_gradient(self, **params):
        return self.run("gradient", **{"epoch": 0, "block": 0, "batch_size": 32, "chance": 0, **params})


@pytest.mark.parametrize("when", ["forward", "backward"])
@pytest.mark.parametrize(("holds", "size"), [(32, None), (31, 16), (5, 4), (1, 1)])
def test_the_gradient_is_that_of_plain_pytorch_on_the_whole_batch(monkeypatch, holds, size, when):
    worker = Worker()
    torch.manual_seed(0)
    plain = Tight().model()
    inputs, targets = worker.context.batch(Split.TRAIN, worker.context.block(0, 0, 32, False))
    (loss := cross_entropy(plain(inputs), targets)).backward()
    monkeypatch.setenv(HOLDS, str(holds))
    monkeypatch.setenv(WHEN, when)
    outputs, metrics = worker.compute_gradient()
    expected = torch.cat([parameter.grad.flatten() for parameter in plain.parameters()])
    torch.testing.assert_close(outputs["gradient"]["parameters"], expected)
    assert (metrics["loss"], metrics["samples"]) == (pytest.approx(loss.item()), 32)
    assert read_pass_sizes(metrics).get("training") == size


def test_a_failed_pass_and_the_comparison_leave_no_trace(monkeypatch, caplog):
    model = {"dropout": 0.5}
    expected, _ = Worker(model).compute_gradient(micro_batch_size=8)
    monkeypatch.setenv(HOLDS, "8")
    found, _ = Worker(model).compute_gradient()
    assert fingerprint(found["gradient"]) == fingerprint(expected["gradient"])
    (warning,) = caplog.messages
    assert "micro_batch_size" in warning


def test_a_loss_on_the_hardest_samples_is_refused(monkeypatch):
    class Hardest(Tight):
        def loss(self, model, batch):
            losses = cross_entropy(model(batch[0]), batch[1], reduction="none")
            return losses.topk(min(20, len(losses))).values.mean()

    worker = Worker(task=Hardest())
    monkeypatch.setenv(HOLDS, "32")
    with pytest.raises(WorkFailed, match="weighted mean"):
        worker.compute_gradient(batch_size=64)


def test_batch_norm_is_refused_with_a_size_that_works(monkeypatch):
    monkeypatch.setenv(HOLDS, "9")
    worker = Worker({"norm": True})
    with pytest.raises(WorkFailed) as failed:
        worker.compute_gradient()
    assert "BatchNorm" in failed.value.failure.message
    assert "micro_batch_size: 8" in failed.value.failure.message
    assert not read_pass_sizes(worker.compute_gradient(micro_batch_size=8)[1])


def test_a_worker_keeps_its_size_except_for_work_that_names_its_own(monkeypatch):
    worker = Worker({"dropout": 0.5})
    whole, audited = worker.compute_gradient(**{AUDIT: True})
    with monkeypatch.context() as patch:
        patch.setenv(HOLDS, "8")
        worker.compute_gradient()
    _, metrics = worker.compute_gradient(**{AUDIT: True})
    assert read_pass_sizes(metrics) == {"training": 8}
    assert metrics[AUDIT_MACHINE] != audited[AUDIT_MACHINE], "an audit would take the rounding for corruption"
    assert fingerprint(worker.compute_gradient(**{PASS_SIZES: {}})[0]["gradient"]) == fingerprint(whole["gradient"])
    assert read_pass_sizes(worker.run("evaluate", split="test", start=0, count=SAMPLES)[1]) == {}


@pytest.mark.parametrize(
    ("holds", "params", "options", "fact"),
    [
        (0, {}, {}, "single sample"),
        (8, {"micro_batch_size": 32}, {}, "micro_batch_size"),
        (8, {}, {"division": BatchDivision(None)}, "2 GiB"),
    ],
    ids=["single sample", "forbidden", "engine of an earlier release"],
)
def test_a_batch_that_cannot_be_divided_fails_with_its_cause(monkeypatch, holds, params, options, fact):
    worker = Worker(**options)
    with monkeypatch.context() as patch, pytest.raises(WorkFailed) as failed:  # noqa: PT012
        patch.setenv(HOLDS, str(holds))
        worker.compute_gradient(**params)
    assert failed.value.failure.cause is Cause.OUT_OF_MEMORY
    assert fact in failed.value.failure.message
    assert not read_pass_sizes(worker.compute_gradient()[1]), "halving in vain must not slow later work"


def test_a_trial_does_not_train_again_when_its_validation_does_not_fit(monkeypatch):
    trial = {"number": 0, "start": 0.0, "end": 1.0, "validation": 0, **STEPS}
    outputs, metrics = Worker().run("trial", **trial)
    monkeypatch.setenv(HOLDS, "32")
    passes = []
    with torch.nn.modules.module.register_module_forward_pre_hook(
        lambda module, inputs: passes.append((module.training, len(inputs[0]))) if hasattr(module, "head") else None
    ):
        divided, found = Worker().run("trial", **trial)
    assert passes[:4] == [(True, 32)] * 3 + [(False, SAMPLES)]
    assert passes[-3:] == [(False, 32)] * 3
    assert not any(is_training for is_training, _ in passes[3:])
    assert fingerprint(divided["weights"]) == fingerprint(outputs["weights"])
    assert {name: found[name] for name in metrics} == pytest.approx(metrics)


PARENTS = {**STEPS, "count": 2, "start_epochs": 0.5, "epochs": 0.5}
FEDERATE = {"workers": 2, "clients": 3, "rounds": 2, "local": STEPS, "proxy": {"samples": 48}}
TRAIN = {**STEPS, "workers": 2, "quorum": "full", "epochs": 2}
VERBS = {
    "central": {"train": TRAIN},
    "all-reduce": {"train": {**TRAIN, "exchange": "collective"}},
    "local steps": {"train": {**TRAIN, "local_steps": 2, "exchange": "collective"}},
    "trials": {
        "search": {**STEPS, "workers": 2, "epochs": 2, "trials": 3, "space": {"optimizer.lr": [0.1, 0.03, 0.01]}}
    },
    "clients": {"federate": FEDERATE},
    "stacked clients": {"federate": {**FEDERATE, "together": 3, "aggregation": "fedavg"}},
    "atlas": {"merge": {"workers": 1, "parents": PARENTS, "method": {"atlas": {"steps": 3, "batch_size": 32}}}},
    "regmean": {"merge": {"workers": 1, "parents": PARENTS, "method": {"regmean": {"data": "all"}}}},
    "ensemble": {"merge": {"workers": 1, "parents": PARENTS, "method": "ensemble"}},
}


class Sizes:
    """Collects the pass sizes in the journaled results."""

    def __init__(self):
        self.found = set()

    def observe(self, batch, actions):
        for event in batch.events:
            self.found.update(read_pass_sizes(event.metrics).items() if isinstance(event, Result) else ())


def make_spec(state: Path, given, **section) -> Spec:
    ((verb, settings),) = given.items()
    common = {"task": "tests.support.tight_tasks:Tight", "state": str(state), "tracking": {"enabled": False}}
    return Spec.model_validate({**common, verb: {**settings, **section}})


def require_replay(outcome, monkeypatch):
    """Replay on a machine that holds whole batches."""
    assert outcome.outcome == "done", outcome.reason
    monkeypatch.delenv(HOLDS, raising=False)
    again = replay(outcome.folder)
    assert again.same, again
    assert again.weights_sha256 == outcome.weights_sha256 != ""


@pytest.mark.slow
@pytest.mark.parametrize("verb", VERBS)
def test_every_verb_gives_the_model_of_whole_batches_and_replays(tmp_path, monkeypatch, verb):
    whole = start(make_spec(tmp_path, VERBS[verb]), open_pool=open_inline_pool, observers=[sizes := Sizes()])
    assert not sizes.found
    monkeypatch.setenv(HOLDS, "9")
    divided = start(make_spec(tmp_path, VERBS[verb]), open_pool=open_inline_pool, observers=[sizes])
    assert divided.outcome == "done", divided.reason
    assert ("training", 8) in sizes.found
    assert divided.metrics == pytest.approx(whole.metrics, rel=1e-3)
    models = [load_file(outcome.folder / "model.safetensors") for outcome in (divided, whole)]
    torch.testing.assert_close(*models, rtol=1e-3, atol=1e-4)
    require_replay(divided, monkeypatch)


@pytest.mark.slow
@pytest.mark.parametrize("verb", ["central", "all-reduce"])
def test_a_run_that_is_divided_from_its_middle_on_resumes_and_replays(tmp_path, monkeypatch, verb):
    monkeypatch.setenv(HOLDS, "9")
    monkeypatch.setenv(WHEN, "late")
    spec = make_spec(tmp_path, VERBS[verb], **DROPOUT, batch_size=16, epochs=4)
    cut = start(spec, open_pool=open_inline_pool, observers=[sizes := Sizes(), stop := StopAfter(30)], stop=stop)
    assert (cut.outcome, bool(sizes.found)) == ("interrupted", True)
    require_replay(resume(cut.folder, open_pool=open_inline_pool), monkeypatch)


@pytest.mark.slow
def test_a_run_that_failed_for_memory_resumes_with_other_sizes_and_replays(tmp_path, monkeypatch):
    spec = make_spec(tmp_path, VERBS["central"], **DROPOUT, batch_size=16, micro_batch_size=16)
    monkeypatch.setenv(HOLDS, "9")
    monkeypatch.setenv(WHEN, "late")
    failed = start(spec, open_pool=open_inline_pool)
    assert failed.outcome == "failed"
    assert "micro_batch_size" in failed.reason
    keys = ["train.micro_batch_size=3", "evaluation_batch_size=5", "activation_checkpointing=[body]"]
    memory = get_memory_overrides(override_resources(spec, keys))
    outcome = resume(failed.folder, memory=memory, open_pool=open_inline_pool, observers=[sizes := Sizes()])
    assert sizes.found == {("training", 3), ("evaluation", 5)}
    require_replay(outcome, monkeypatch)


@pytest.mark.slow
def test_predictions_are_those_of_whole_batches_and_replay(tmp_path, monkeypatch):
    trained = start(make_spec(tmp_path, VERBS["central"]), open_pool=open_inline_pool)
    spec = make_spec(tmp_path, {"predict": {"workers": 1, "start": f"run:{trained.run}"}})
    whole = start(spec, open_pool=open_inline_pool)
    monkeypatch.setenv(HOLDS, "9")
    divided = start(spec, open_pool=open_inline_pool, observers=[sizes := Sizes()])
    assert sizes.found == {("evaluation", 6)}
    tables = [read_table(run.folder / "results" / "predictions.parquet") for run in (whole, divided)]
    assert tables[0]["prediction"] == tables[1]["prediction"]
    require_replay(divided, monkeypatch)


def test_a_size_that_a_larger_batch_has_found_does_not_raise_a_smaller_one():
    division = BatchDivision()

    def plan(params):
        size = division.plan_training(128, params["micro_batch_size"])
        with division.guard_training(torch.nn.Identity()):
            if (size or 128) > 32:
                raise torch.OutOfMemoryError
        return size, {}

    sizes = [division.run({"micro_batch_size": size}, plan)[0] for size in (None, 4, 64)]
    assert sizes == [32, 4, 32]
