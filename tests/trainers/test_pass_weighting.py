"""Passes that a lack of memory forces give plain PyTorch's result on whole batches, or are refused with the cause."""

import os

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss, one_hot
from torch.nn.utils.rnn import pad_sequence

from ripieno import Each, Split, Task, Total
from ripieno._shared.pass_sizes import PASS_SIZES, read_pass_sizes
from ripieno.orchestrator.engine.core.messages import Cause
from ripieno.orchestrator.engine.worker_pools.executor_interface import WorkFailed
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.spec import Spec
from ripieno.trainers import fingerprint
from tests.support.digits_runs import open_inline_pool
from tests.support.tight_tasks import CLASS_WEIGHTS, HOLDS, SAMPLES, ClassWeights, Tight
from tests.trainers.test_batch_division import FEDERATE, VERBS, Worker, require_replay

pytestmark = pytest.mark.slow

RARE = 40


class Smoothed(ClassWeights):
    def compute(self, scores, targets):
        return cross_entropy(scores, targets, weight=CLASS_WEIGHTS, label_smoothing=0.1)


class ByHand(ClassWeights):
    def compute(self, scores, targets):
        weights = CLASS_WEIGHTS[targets]
        return (cross_entropy(scores, targets, reduction="none") * (weights / weights.sum())).sum()


class OneRareSample(ClassWeights):
    """No compared batch has the rare class, and the accuracy is a mean that the loss does not use."""

    def data(self, split):
        return torch.utils.data.TensorDataset(super().data(split).tensors[0], 2 * (torch.arange(SAMPLES) == RARE))

    def compute(self, scores, targets):
        self.accuracy = (scores.argmax(1) == targets).float().mean()
        return super().compute(scores, targets)


class Augmented(ClassWeights):
    """The noise is too weak to change the gradient, but would change the compared losses."""

    def loss(self, model, batch):
        return super().loss(model, batch) * (1 + 1e-3 * torch.randn(len(batch[0])).mean())


class TwoDenominators(ClassWeights):
    def compute(self, scores, targets):
        return super().compute(scores, targets) + mse_loss(scores, one_hot(targets, 3).float())


class TwoDenominatorsRarely(OneRareSample, TwoDenominators):
    pass


class Negatives(ClassWeights):
    def compute(self, scores, targets):
        return cross_entropy(scores @ scores.flip(1).T, torch.arange(len(scores)))


class Centered(ClassWeights):
    def compute(self, scores, targets):
        return cross_entropy(scores - scores.mean(0), targets)


class Tokens(Task):
    def model(self):
        return nn.Sequential(nn.Embedding(9, 5), nn.Tanh(), nn.Linear(5, 9))

    def data(self, split):
        generator = torch.Generator().manual_seed(len(split))
        return [torch.randint(1, 9, (1 + index**2 % 13,), generator=generator) for index in range(SAMPLES)]

    def collate(self, samples):
        return pad_sequence(samples, batch_first=True)

    def loss(self, model, batch):
        if len(batch) > int(os.environ.get(HOLDS, len(batch))):
            raise torch.OutOfMemoryError("CUDA out of memory")
        return self.compute(model(batch).transpose(1, 2), batch)

    def compute(self, scores, words):
        return cross_entropy(scores, words, ignore_index=0)

    def metrics(self, model, batch):
        is_right = model(batch).argmax(2) == batch
        return {"loss": self.loss(model, batch), "accuracy": is_right[batch > 0].float().mean()}


class MaskedTokens(Tokens):
    """Most samples have no target."""

    def compute(self, scores, words):
        mask = (words == 3).float()
        return (cross_entropy(scores, words, reduction="none") * mask).sum() / mask.sum().clamp(min=1)


def compute_plain_gradient(worker, batch_size):
    torch.manual_seed(0)
    model = worker.context.task.model()
    batch = worker.context.batch(Split.TRAIN, worker.context.block(0, 0, batch_size, False))
    (loss := worker.context.task.loss(model, batch)).backward()
    return loss.item(), torch.cat([parameter.grad.flatten() for parameter in model.parameters()])


@pytest.mark.parametrize("holds", [2, 13])
@pytest.mark.parametrize("task", [ClassWeights, Smoothed, ByHand, OneRareSample, Tokens, MaskedTokens])
def test_a_weighted_mean_gives_the_whole_batchs_gradient_and_replays(monkeypatch, task, holds):
    worker = Worker(task=task())
    loss, gradient = compute_plain_gradient(worker, SAMPLES)
    monkeypatch.setenv(HOLDS, str(holds))
    outputs, metrics = worker.compute_gradient(batch_size=SAMPLES)
    torch.testing.assert_close(outputs["gradient"]["parameters"], gradient)
    assert metrics["loss"] == pytest.approx(loss, rel=1e-5)
    assert "weight" not in metrics, "among batches, it weighs as much as it would undivided"
    monkeypatch.delenv(HOLDS)
    again, _ = Worker(task=task()).compute_gradient(batch_size=SAMPLES, **{PASS_SIZES: read_pass_sizes(metrics)})
    assert fingerprint(again["gradient"]) == fingerprint(outputs["gradient"])


def test_noise_in_the_loss_is_no_obstacle(monkeypatch):
    worker = Worker(task=Augmented())
    _, gradient = compute_plain_gradient(worker, 32)
    monkeypatch.setenv(HOLDS, "8")
    torch.testing.assert_close(worker.compute_gradient()[0]["gradient"]["parameters"], gradient, rtol=0, atol=1e-3)


@pytest.mark.parametrize(
    ("task", "holds", "params", "cause"),
    [
        (Negatives, 6, {}, "compared with each other"),
        (Centered, 6, {}, "not a weighted mean"),
        (TwoDenominators, 6, {}, "denominators"),
        (TwoDenominatorsRarely, 2, {}, "denominators"),
        (ClassWeights, 1, {}, "two samples"),
        (ClassWeights, 6, {"micro_batch_size": 12}, "micro_batch_size: 6"),
    ],
)
def test_other_losses_are_refused_until_the_user_sets_the_size(monkeypatch, task, holds, params, cause):
    worker = Worker(task=task())
    monkeypatch.setenv(HOLDS, str(holds))
    with pytest.raises(WorkFailed) as failed:
        worker.compute_gradient(batch_size=SAMPLES, **params)
    assert failed.value.failure.cause is Cause.OUT_OF_MEMORY
    assert cause in failed.value.failure.message
    assert f"micro_batch_size: {holds}" in failed.value.failure.message
    if holds > 1:  # a single sample that is left over joins the previous pass
        worker.compute_gradient(batch_size=SAMPLES, micro_batch_size=holds)


@pytest.mark.parametrize(
    "message",
    [
        "The following operation failed in the TorchScript interpreter.\nRuntimeError: CUDA out of memory.",
        "FIND was unable to find an engine to execute this computation",
        "CUDA driver error: out of memory",
    ],
)
def test_other_words_for_a_lack_of_memory_divide_an_evaluation_and_are_kept(monkeypatch, message):
    class Wordy(Tight):
        def metrics(self, model, batch):
            if len(batch[0]) > int(os.environ["ROOM"]):
                raise RuntimeError(message)
            return super().metrics(model, batch)

    monkeypatch.setenv("ROOM", "30")
    assert read_pass_sizes(evaluate(Wordy())[1])["evaluation"] == 20
    monkeypatch.setenv("ROOM", "0")
    with pytest.raises(WorkFailed) as failed:
        evaluate(Wordy())
    assert message.splitlines()[-1].rstrip(".") in failed.value.failure.message


def evaluate(task):
    return Worker(task=task, evaluation_batch=40).run("evaluate", split="test", start=0, count=SAMPLES)


@pytest.mark.parametrize("task", [ClassWeights, OneRareSample, Tokens, MaskedTokens])
def test_a_divided_evaluation_gives_the_mean_over_whole_batches(monkeypatch, task):
    torch.manual_seed(0)
    model, data = task().model().eval(), task().data(Split.TEST)
    batches = torch.utils.data.DataLoader(data, 40, collate_fn=task().collate)
    plain = [task().metrics(model, batch) for batch in batches]
    monkeypatch.setenv(HOLDS, "3")
    _, metrics = evaluate(task())
    for name in ("loss", "accuracy"):
        expected = sum(size * torch.as_tensor(one[name]).item() for size, one in zip((40, 40, 16), plain, strict=True))
        assert metrics[name] == pytest.approx(expected / SAMPLES, rel=1e-5)


@pytest.mark.parametrize(
    ("measure", "is_refused"),
    [
        (lambda scores: (torch.cdist(scores, scores).argmin(1) == torch.arange(len(scores))).float().mean(), True),
        (lambda scores: scores.square().mean().sqrt(), True),
        (lambda scores: Each(scores.softmax(0)), True),
        (lambda scores: Total(scores.amax(0)), True),
        (lambda scores: Each(scores.softmax(1)), False),
        (lambda scores: Total(scores.argmax(1).bincount(minlength=3)), False),
    ],
    ids=["perfect retrieval", "root", "dependent rows", "dependent total", "rows", "total"],
)
def test_a_metric_that_depends_on_its_batch_is_refused(monkeypatch, measure, is_refused):
    class Measured(Tight):
        def metrics(self, model, batch):
            return {"measured": measure(model(batch[0]))}

        def summary(self, metrics):
            return {}

    whole, _ = evaluate(Measured())
    monkeypatch.setenv(HOLDS, "12")
    if is_refused:
        with pytest.raises(WorkFailed) as failed:
            evaluate(Measured())
        assert "evaluation_batch_size: 10" in failed.value.failure.message
    else:
        torch.testing.assert_close(evaluate(Measured())[0], whole)


def test_predictions_that_depend_on_their_batch_are_refused(monkeypatch):
    class Mixing(Tight):
        def model(self):
            return nn.Sequential(super().model(), nn.BatchNorm1d(3, track_running_stats=False))

    monkeypatch.setenv(HOLDS, "12")
    with pytest.raises(WorkFailed) as failed:
        Worker(task=Mixing()).run("predict", split="test", start=0, count=SAMPLES)
    assert "evaluation_batch_size" in failed.value.failure.message


def run(state, task, given):
    common = {"task": f"{__name__}:{task}", "state": str(state), "tracking": {"enabled": False}}
    return start(Spec.model_validate({**common, **given}), open_pool=open_inline_pool)


FOLDS = {"search": {**VERBS["trials"]["search"], "trials": 2, "epochs": 1, "folds": 2}}


@pytest.mark.parametrize(
    "given",
    [{"federate": {**FEDERATE, "aggregation": "fedlaw"}}, VERBS["atlas"], VERBS["all-reduce"], FOLDS],
    ids=["fedlaw", "atlas", "all-reduce", "folds"],
)
def test_every_verb_keeps_class_weights_and_replays(tmp_path, monkeypatch, given):
    whole = run(tmp_path, "ClassWeights", given)
    monkeypatch.setenv(HOLDS, "9")
    divided = run(tmp_path, "ClassWeights", given)
    assert divided.outcome == "done", divided.reason
    assert divided.metrics == pytest.approx(whole.metrics, rel=1e-3)
    models = [load_file(outcome.folder / "model.safetensors") for outcome in (divided, whole)]
    torch.testing.assert_close(*models, rtol=1e-3, atol=1e-4)
    require_replay(divided, monkeypatch)


@pytest.mark.parametrize("verb", ["clients", "trials"])
def test_a_refusal_ends_any_verb_with_its_cause(tmp_path, monkeypatch, verb):
    monkeypatch.setenv(HOLDS, "9")
    outcome = run(tmp_path, "Negatives", VERBS[verb])
    assert outcome.outcome == "failed"
    assert "in-batch negatives" in outcome.reason
