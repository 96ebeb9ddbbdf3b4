"""No sample scores or ranks a model that it, or an ancestor, was trained on."""

from functools import cached_property

import pytest
import torch
from torch import nn
from torch.utils.data import ConcatDataset, Subset, TensorDataset, random_split

import ripieno
from ripieno import Split, Task
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight.validate_spec import check
from ripieno.orchestrator.spec.validation_errors import SpecInvalid
from ripieno.trainers import Context, load_task
from tests.support.digits_runs import open_inline_pool

pytestmark = pytest.mark.integration

TRAIN = {"workers": 1, "epochs": 1}
FEDERATE = {"workers": 1, "clients": 2, "rounds": 2, "aggregation": "fine_tuning", "proxy": {"samples": 40}}
SEARCH = {"workers": 1, "epochs": 1, "method": "grid", "space": {"optimizer.lr": {"choice": [0.01, 0.1]}}}


def draw(count, seed):
    generator = torch.Generator().manual_seed(seed)
    return TensorDataset(torch.randn(count, 8, generator=generator), torch.randint(2, (count,), generator=generator))


class Noise(Task):
    """The metric `checksum` shows which samples were scored."""

    rows = 400

    def model(self):
        return nn.Sequential(nn.Linear(8, 8), nn.ReLU(), nn.Linear(8, 2))

    def data(self, split):
        return random_split(draw(self.rows, 0), [0.5, 0.25, 0.25])[list(Split).index(split)]

    def metrics(self, model, batch):
        return {**super().metrics(model, batch), "checksum": batch[0].double().sum(1).mean()}


class IgnoresSplit(Noise):
    def data(self, split):
        return draw(100, 0)


class Overlapping(Noise):
    def data(self, split):
        return Subset(
            draw(400, 0),
            {"train": range(200), "validation": range(200, 300), "test": [*range(30), *range(300, 370)]}[split],
        )


class TrainsOnEverything(Noise):
    def data(self, split):
        whole = ConcatDataset([Noise.data(self, Split.TRAIN), draw(400, 0)])
        return whole if split is Split.TRAIN else draw(100, 1 + list(Split).index(split))


class TwoSets(Noise):
    def data(self, split):
        return draw(100, 8) if split is Split.TRAIN else draw(120, 9)


class ValidatesOnPartOfTest(TwoSets):
    def data(self, split):
        data = super().data(split)
        return [data[index] for index in range(119, 19, -1)] if split is Split.VALIDATION else data


class Centered(nn.Linear):
    def forward(self, inputs):
        return super().forward(inputs - self.mean)


class ReadsInModel(Noise):
    def model(self):
        model = Centered(8, 2)
        model.mean = torch.stack([inputs for inputs, _ in self.data(Split.TRAIN)]).mean(0)
        return model


class CachesSplits(Noise):
    @cached_property
    def parts(self):
        return random_split(draw(self.rows, 0), [0.5, 0.25, 0.25])

    def model(self):
        return nn.Linear(len(self.parts[0][0][0]), 2)

    def data(self, split):
        return self.parts[list(Split).index(split)]


def make_spec(state, task="Noise", **keys):
    return {"task": f"{__name__}:{task}", "state": str(state), "tracking": {"enabled": False}, **keys}


def run(state, name, task="Noise", **keys):
    outcome = start(check(make_spec(state, task, **keys)), open_pool=open_inline_pool, name=name)
    assert outcome.outcome == "done", outcome.reason
    return outcome.metrics


def refuse(state, task="Noise", **keys):
    with pytest.raises(SpecInvalid) as refused:
        check(make_spec(state, task, **keys))
    assert {problem.keys for problem in refused.value.problems} == {("allow_overlap",)}
    return str(refused.value)


def compute_checksum(samples):
    return pytest.approx(float(torch.stack([inputs for inputs, _ in samples]).double().sum(1).mean()))


def split_plainly(seed, split):
    torch.manual_seed(seed)
    return Noise().data(split)


def merge(*runs):
    return {"workers": 1, "method": "ensemble", "sources": [f"run:{name}" for name in runs]}


def test_a_random_split_is_the_same_for_all_seeds_and_verbs(tmp_path):
    found = [
        run(tmp_path, "a", train=TRAIN, seed=1),
        run(tmp_path, "b", search=SEARCH, seed=2),
        run(tmp_path, "c", federate={**FEDERATE, "aggregation": "fedavg", "start": "run:a"}, seed=3),
        run(tmp_path, "d", merge=merge("a", "b", "c"), seed=4),
    ]
    assert [metrics["test_checksum"] for metrics in found] == [compute_checksum(split_plainly(0, Split.TEST))] * 4


@pytest.mark.parametrize("earlier", [{"data_seed": 5}, {"seed": 5, "behavior": 7}])
def test_a_run_keeps_the_splits_of_its_start(tmp_path, earlier):
    expected = compute_checksum(split_plainly(5, Split.TEST))
    assert run(tmp_path, "a", train=TRAIN, **earlier)["test_checksum"] == expected
    assert run(tmp_path, "b", train={**TRAIN, "start": "run:a"})["test_checksum"] == expected
    copy = tmp_path / "elsewhere" / "deep" / "copy.safetensors"
    copy.parent.mkdir(parents=True)
    copy.write_bytes((tmp_path / "b" / "model.safetensors").read_bytes())
    assert run(tmp_path, "c", search={**SEARCH, "start": str(copy)})["test_checksum"] == expected


@pytest.mark.parametrize("key", [{"data_seed": 1}, {"seed": 1, "behavior": 7}])
def test_sources_with_different_splits_are_refused(tmp_path, key):
    run(tmp_path, "first", train=TRAIN)
    run(tmp_path, "second", train=TRAIN, **key)
    assert "second" in refuse(tmp_path, merge=merge("first", "second"))
    assert "test_accuracy" in run(tmp_path, "both", merge=merge("first", "second"), allow_overlap=True)


def test_a_start_is_refused_after_the_data_has_grown(tmp_path, monkeypatch):
    run(tmp_path, "first", train=TRAIN)
    monkeypatch.setattr(Noise, "data", lambda self, split: grow(split))

    def grow(split):
        return random_split(ConcatDataset([draw(400, 0), draw(40, 1)]), [0.5, 0.25, 0.25])[list(Split).index(split)]

    assert "first" in refuse(tmp_path, train={**TRAIN, "start": "run:first"})
    assert "first" in refuse(tmp_path, train={**TRAIN, "epochs": 2, "continues": "first"})


@pytest.mark.parametrize("has_records", [True, False])
def test_a_grandparents_training_samples_count(tmp_path, has_records):
    run(tmp_path, "grandparent", "TrainsOnEverything", train=TRAIN)
    run(tmp_path, "parent", "TwoSets", train={**TRAIN, "start": "run:grandparent"})
    for name in () if has_records else ("grandparent", "parent"):
        RunFolder(tmp_path / name).trained_samples.unlink()
    assert "grandparent" in refuse(tmp_path, compress={"workers": 1, "start": "run:parent"})


def test_a_chain_is_refused_before_its_first_stage(tmp_path):
    refuse(tmp_path, "TrainsOnEverything", train=TRAIN, then=[{"task": f"{__name__}:Noise", "train": TRAIN}])
    check(make_spec(tmp_path, train=TRAIN, then=[{"task": f"{__name__}:TrainsOnEverything", "train": TRAIN}]))


@pytest.mark.parametrize("verb", [{"train": TRAIN}, {"search": SEARCH}, {"federate": FEDERATE}])
def test_overlapping_splits_are_refused(tmp_path, verb):
    assert "30%" in refuse(tmp_path, "Overlapping", **verb)
    with pytest.raises(SpecInvalid):
        ripieno.run(make_spec(tmp_path, "Overlapping", **verb), debug=True)
    assert not [*tmp_path.iterdir()]


def test_a_task_that_ignores_the_split_trains_without_scores(tmp_path):
    metrics = run(tmp_path, "plain", "IgnoresSplit", train=TRAIN)
    assert not [name for name in metrics if name.startswith(("validation_", "test_"))]
    assert "test_accuracy" in run(tmp_path, "asked", "IgnoresSplit", train=TRAIN, allow_overlap=True)
    assert ripieno.load("plain", state=tmp_path)[0].weight.equal(ripieno.load("asked", state=tmp_path)[0].weight)
    for verb in ({"search": SEARCH}, {"federate": FEDERATE}, {"train": {**TRAIN, "early_stopping": {"patience": 1}}}):
        refuse(tmp_path, "IgnoresSplit", **verb)


def test_training_samples_are_not_scored_after_a_start_that_has_seen_them(tmp_path):
    personal = {**FEDERATE, "aggregation": "fedavg", "personal": ["2.*"]}
    run(tmp_path, "central", train=TRAIN)
    assert "folds" in refuse(tmp_path, search={**SEARCH, "folds": 2, "start": "run:central"})
    assert "personal" in refuse(tmp_path, federate={**personal, "start": "run:central"})
    run(tmp_path, "clients", federate=personal)
    check(make_spec(tmp_path, federate={**personal, "start": "run:clients"}))
    refuse(tmp_path, federate={**personal, "start": "run:clients"}, seed=1)


def list_proxy_inputs(spec):
    context = Context(load_task(spec.task, compute=spec.compute), spec.seed)
    indices = context.draw_proxy(Split.VALIDATION, 40, balanced=False).indices
    return {tuple(inputs.tolist()) for inputs in context.with_whole_splits().batch(Split.VALIDATION, indices)[0]}


@pytest.mark.parametrize(("task", "seed"), [(TwoSets, 0), (TwoSets, 3), (ValidatesOnPartOfTest, 0)])
def test_the_server_trains_on_no_sample_that_scores_it_or_its_descendants(tmp_path, monkeypatch, task, seed):
    trained = set()

    def record(self, model, batch):
        trained.update(tuple(row) for row in batch[0].tolist() if torch.is_grad_enabled())
        return Task.loss(self, model, batch)

    spec = check(make_spec(tmp_path, task.__name__, federate=FEDERATE, seed=seed))
    monkeypatch.setattr(task, "loss", record)
    metrics = start(spec, open_pool=open_inline_pool, name="server").metrics
    monkeypatch.undo()
    assert len(list_proxy_inputs(spec) & trained) == 40
    context = Context(load_task(spec.task, compute=spec.compute), spec.seed)
    for split in (Split.VALIDATION, Split.TEST):
        samples = [*context.dataset(split)]
        assert trained.isdisjoint(tuple(inputs.tolist()) for inputs, _ in samples)
        assert len(samples) >= len(task().data(split)) - 50
        assert metrics[f"{split}_checksum"] == compute_checksum(samples)
    later = run(tmp_path, "later", task.__name__, train={**TRAIN, "start": "run:server"})
    assert later["validation_checksum"] == pytest.approx(metrics["validation_checksum"])
    assert later["test_checksum"] == pytest.approx(metrics["test_checksum"])


def test_all_trials_are_ranked_outside_the_largest_proxy_set(tmp_path):
    space = {"federate.aggregation": {"choice": ["fedavg", "fine_tuning"]}}
    space["federate.proxy.samples"] = {"choice": [20, 40]}
    federate = {key: FEDERATE[key] for key in ("workers", "clients", "rounds")}
    search = {"method": "grid", "space": space, "metric": "checksum", "mode": "max"}
    run(tmp_path, "grid", federate=federate, search=search)
    alone = run(tmp_path, "alone", federate=FEDERATE)["validation_checksum"]
    values = ripieno.SearchResult.load("grid", state=tmp_path).trials["value"].to_pylist()
    assert values == [pytest.approx(alone)] * 4


def test_a_prediction_covers_the_whole_split_of_its_model(tmp_path):
    run(tmp_path, "server", federate=FEDERATE, data_seed=2)
    spec = check(make_spec(tmp_path, predict={"workers": 1, "start": "run:server", "split": "validation"}))
    context = Context(load_task(spec.task, compute=spec.compute), spec.seed)
    assert context.dataset(Split.VALIDATION).indices == split_plainly(2, Split.VALIDATION).indices


def test_the_hashes_stay_out_of_the_stored_spec(tmp_path):
    spec = check(make_spec(tmp_path, federate=FEDERATE))
    assert [samples.count for samples in spec.held_out.trained] == [200, 40]
    assert spec.held_out.trained[0].hashes[:20] not in spec.model_dump_json() + repr(spec)


def test_a_model_that_reads_the_data_gets_the_runs_training_split(tmp_path):
    run(tmp_path, "a", "ReadsInModel", train=TRAIN, seed=3, data_seed=5)
    expected = torch.stack([inputs for inputs, _ in split_plainly(5, Split.TRAIN)]).mean(0)
    torch.testing.assert_close(ripieno.load("a", state=tmp_path).mean, expected)


def test_cached_splits_do_not_depend_on_whether_the_model_or_the_data_comes_first(tmp_path):
    spec = check(make_spec(tmp_path, "CachesSplits", train=TRAIN, seed=3))
    first, second = (Context(load_task(spec.task, compute=spec.compute), spec.seed) for _ in range(2))
    second.dataset(Split.TEST)
    torch.testing.assert_close(first.new_model({}).weights(), second.new_model({}).weights())
    assert first.dataset(Split.TEST).indices == split_plainly(0, Split.TEST).indices
    run(tmp_path, "a", "CachesSplits", train=TRAIN, seed=3)
    found = run(tmp_path, "b", "CachesSplits", train={**TRAIN, "start": "run:a"}, seed=4)
    assert found["test_checksum"] == compute_checksum(split_plainly(0, Split.TEST))
