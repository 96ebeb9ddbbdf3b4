"""Tasks whose dependence on the batch a few short samples at the first weights do not show. Oracles are plain loops."""

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from ripieno import Split, Task, Weighted
from ripieno.trainers import Context, load_task, run_kind
from ripieno.trainers.errors import ModelUnsupported
from ripieno.trainers.model_execution_options import ComputeOptions, RebatchOptions
from ripieno.trainers.models.flat_parameters import unflatten
from ripieno.trainers.operations.batch_inference import PredictRowsParams, _Source
from tests.support.pooled_text_tasks import Pooled, Texts
from tests.trainers.test_passes_by_length import _use_one_thread, measure_padding, run_trial  # noqa: F401

pytestmark = pytest.mark.integration


class Flooded(Texts):
    def loss(self, model, batch):
        return (cross_entropy(model(batch[0]), batch[1]) - 0.9).abs() + 0.9


class SummedPenalty(Texts):
    def loss(self, model, batch):
        outputs = model(batch[0])
        return cross_entropy(outputs, batch[1]) + 0.01 * (outputs.abs() - 1).relu().sum()


class RareTerm(Texts):
    def loss(self, model, batch):
        outputs, is_rare = model(batch[0]), batch[0].count_nonzero(1) % 16 == 15
        loss = cross_entropy(outputs, batch[1])
        return loss + outputs[is_rare].square().mean() if is_rare.any() else loss


class RareFactor(Texts):
    def loss(self, model, batch):
        return cross_entropy(model(batch[0]), batch[1]) * (0.5 if (batch[0].count_nonzero(1) % 16 == 15).any() else 1)


class Dropping(Texts):
    def collate(self, samples):
        return super().collate([sample for sample in samples if not 100 < len(sample[0]) < 150])


class DroppingWithoutCosts(Dropping):
    sample_costs = Task.sample_costs


class RepeatingWithoutCosts(Texts):
    sample_costs = Task.sample_costs

    def collate(self, samples):
        return super().collate([*samples, *(sample for sample in samples if 100 < len(sample[0]) < 150)])


class NeedsShortText(Texts):
    def collate(self, samples):
        if len(samples) > 1 and min(len(ids) for ids, _ in samples) > 100:
            raise ValueError("no short text")
        return super().collate(samples)


class LastTokens(Pooled):
    def forward(self, ids):
        return super().forward(torch.cat([ids[:, :1], ids[:, 1:][:, -255:]], 1))


class CroppedAfterPadding(Texts):
    def model(self):
        return LastTokens(256, "masked", False, 0.0)


class Gated(Pooled):
    """Its unmasked branch starts with no effect."""

    def __init__(self, has_zero_row):
        super().__init__(256, "masked", False, 0.0)
        self.extra, self.gate = nn.Embedding(30, 3), nn.Parameter(torch.full((3,), 1.0 if has_zero_row else 1e-7))
        self.extra.weight.data[0] *= not has_zero_row

    def forward(self, ids):
        return super().forward(ids) + self.gate * self.extra(ids).sum(1) / 100


class LayerScale(Texts):
    def model(self):
        return Gated(has_zero_row=False)


class ZeroRow(Texts):
    def model(self):
        return Gated(has_zero_row=True)


class RareRecall(Texts):
    def metrics(self, model, batch):
        outputs = model(batch[0])
        counted = batch[0].count_nonzero(1) < 100
        return {"share": int((counted & (batch[1] == 0)).sum()) / max(int(counted.sum()), 1), "loss": outputs.mean()}


class RareMetric(Texts):
    def metrics(self, model, batch):
        outputs, is_long = model(batch[0]), batch[0].count_nonzero(1) > 100
        return {"loss": outputs.mean()} | ({"long": outputs[is_long].mean()} if is_long.any() else {})


class Counter:
    rows = 0


class Stateful(Texts):
    def __init__(self):
        self.counter = Counter()

    def metrics(self, model, batch):
        self.counter.rows += len(batch[1])
        return super().metrics(model, batch)

    def summary(self, figures):
        rows, self.counter.rows = self.counter.rows, 0
        return {"rows": rows}


class PlainMeans(Texts):
    def loss(self, model, batch):
        outputs, total = model(batch[0]), 0
        total += cross_entropy(outputs, batch[1], reduction="sum") / len(outputs)
        total -= 0.1 * outputs.softmax(1).square().mean()
        return (1 + total) / 2

    def metrics(self, model, batch):
        outputs, tokens = model(batch[0]), batch[0].count_nonzero(1)
        right = (outputs.argmax(1) == batch[1]).sum().item()
        score = Weighted(float(outputs[:, 0].mul(tokens).sum()) / int(tokens.sum()), int(tokens.sum()))
        return {"loss": self.loss(model, batch).item(), "accuracy": right / len(outputs), "score": score}


def make_context(task, **options):
    compute = ComputeOptions(rebatch=RebatchOptions(), **options)
    return Context(load_task(f"{__name__}:{task.__name__}", compute=compute), seed=3)


def list_batches(task):
    data = task.data("validation")
    return [(len(part), task.collate(part)) for part in (data[:250], data[250:])]


@pytest.mark.parametrize(
    "kind",
    [
        *(Flooded, SummedPenalty, RareTerm, RareFactor, Dropping, NeedsShortText, CroppedAfterPadding),
        *(LayerScale, ZeroRow, RareRecall, RareMetric, Stateful, PlainMeans),
    ],
)
def test_a_trial_equals_a_plain_loop(kind):
    context, task = make_context(kind), kind()
    outputs, metrics = run_trial(context, seed=3, end=2)
    torch.manual_seed(3)
    model, data = task.model(), task.data("train")
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    for block in torch.cat([context.order(0), context.order(1)]).split(16):
        optimizer.zero_grad()
        task.loss(model, task.collate([data[index] for index in block])).backward()
        optimizer.step()
    torch.testing.assert_close(unflatten(task.model(), outputs["weights"]).state_dict(), model.state_dict())
    terms = {}
    with torch.no_grad():
        for size, batch in list_batches(task):
            for name, metric in task.metrics(model.eval(), batch).items():
                terms.setdefault(name, []).append(metric if isinstance(metric, Weighted) else (metric, size))
    expected = {name: sum(float(m) * w for m, w in own) / sum(w for _, w in own) for name, own in terms.items()}
    for name, value in (expected | task.summary(expected)).items():
        assert metrics[f"validation_{name}"] == pytest.approx(value, rel=1e-4)


@pytest.mark.parametrize("is_training", [True, False])
def test_a_failed_audit_in_a_pass_ends_the_trial(monkeypatch, is_training):
    context, forward, errors = make_context(Texts), Pooled.forward, [ModelUnsupported("the audit failed")]
    run_trial(context)

    def fail_once(model, ids):
        if errors and model.training == is_training:
            raise errors.pop()
        return forward(model, ids)

    monkeypatch.setattr(Pooled, "forward", fail_once)
    with pytest.raises(ModelUnsupported):
        run_trial(context)


def test_sums_of_means_are_still_cut():
    run_trial(make_context(PlainMeans))
    assert measure_padding(True) < 2 > measure_padding(False)


@pytest.mark.parametrize(
    "kind", [Dropping, DroppingWithoutCosts, RepeatingWithoutCosts, NeedsShortText, CroppedAfterPadding]
)
def test_predictions_equal_a_plain_loop(kind):
    weights, context = run_trial(make_context(Texts))[0]["weights"], make_context(kind, predicts=True)
    params = {"model": {}, "split": Split.VALIDATION, "start": 0, "count": 300}
    found = run_kind("predict", {"weights": weights}, params, context)[0]["predictions"]
    model, batches = unflatten(kind().model(), weights), [batch for _, batch in list_batches(kind())]
    expected = torch.cat([model(ids).softmax(1) for ids, _ in batches])
    torch.testing.assert_close(found["probabilities"], expected)
    assert torch.equal(found["targets"], torch.cat([labels for _, labels in batches]))
    if len(expected) == 300:
        request = PredictRowsParams(**params)
        rows = _Source(request, context).predict(request, context).to_pydict()
        torch.testing.assert_close(torch.tensor(rows["probabilities"]), expected)
