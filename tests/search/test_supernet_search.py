"""AutoHAS with one supernet: shared gradients, budgets, both exchanges, resume, and schedules in searches."""

import json
import re
from math import exp, prod
from pathlib import Path

import pytest
import torch
import yaml
from safetensors.torch import load_file
from torch import nn
from torch.jit._script import script as script_module  # torch 2.16 no longer exports it
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

from ripieno import SearchResult, Task
from ripieno.orchestrator.engine.core.messages import EventBatch
from ripieno.orchestrator.engine.spaces.space_discretization import Category
from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.engine.worker_pools.event_loop import run_event_loop
from ripieno.orchestrator.engine.worker_pools.in_process_pool import InlinePool
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runs.preflight.option_conflicts import validate_spec
from ripieno.orchestrator.runs.replay.model_export import export
from ripieno.orchestrator.runs.state_machine_factory import build_core
from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask, with_resident_outputs
from ripieno.orchestrator.runtime.workers.work_item_execution import make_executor
from ripieno.orchestrator.search.autohas.strategy import supernet_search
from ripieno.orchestrator.search.methods.autohas_policy import Policy, rank
from ripieno.orchestrator.search.verb_definition import SEARCH
from ripieno.orchestrator.spec import Spec, SpecInvalid
from ripieno.trainers import Context, Split, load_task, run_kind
from ripieno.trainers.errors import ModelUnsupported
from ripieno.trainers.models.supernet_module import Supernet
from ripieno.trainers.rng_seeding import derive_seed
from tests.support import standin
from tests.support.digits_runs import StopAfter, make_virtual_opener, open_inline_pool
from tests.support.message_assertions import Mentions

pytestmark = pytest.mark.integration


ACTIVATIONS = {"none": nn.Identity, "relu": nn.ReLU}
SPACE = {"model.width": {"choice": [1, 16]}, "model.activation": {"choice": list(ACTIVATIONS)}}
TUNED = {**SPACE, "optimizer.lr": {"log": [0.001, 0.1]}}


class Xor(Task):
    """Only a wide network with an activation can learn it."""

    def model(self, width=16, activation="relu"):
        return nn.Sequential(nn.Linear(2, width), nn.BatchNorm1d(width), ACTIVATIONS[activation](), nn.Linear(width, 2))

    def data(self, split):
        inputs = torch.randn(1600 if split == "train" else 128, 2, generator=torch.Generator().manual_seed(len(split)))
        return TensorDataset(inputs, (inputs.prod(1) > 0).long())


def make_spec(state, autohas, top=None, **keys):
    search = {
        "workers": 2,
        "space": SPACE,
        "batch_size": 16,
        "epochs": 3,
        "validate_every": 3,
        "optimizer": {"name": "adam", "lr": 0.03},
    }
    search |= {"method": {"autohas": autohas}, **keys}
    common = {"task": f"{__name__}:Xor", "state": str(state), "tracking": {"enabled": False}}
    return Spec.model_validate({**common, "search": search, **(top or {})})


class Recorder:
    def __init__(self):
        self.results, self.rows = [], []

    def observe(self, events, actions):
        self.results += [one for one in actions.completed if one.result.failure is None]
        self.rows += actions.rows

    def list_params(self, kind):
        return [one.work.params for one in self.results if one.work.kind == kind]

    def count_steps(self):
        return sum(count_steps(one.work, one.result.metrics) for one in self.results)


def count_steps(work, metrics):
    """Return the cost of a work item, with a forward pass at a third of a step."""
    if "subnet" in work.params:
        scoring = work.params["subnet"].get("scoring", {})
        return 1 + scoring.get("count", 0) / 48 + scoring.get("batches", {}).get("steps", 0)
    return (metrics["samples"] + 128 / 3) / 16 if work.kind == "trial" else 0


def search(spec, open_pool=open_inline_pool):
    outcome = start(spec, open_pool=open_pool, observers=[recorder := Recorder()])
    assert outcome.outcome == "done", outcome
    return outcome, recorder


def test_an_architectures_gradient_reaches_exactly_its_slice():
    def build(arguments):
        return nn.Sequential(nn.Conv1d(2, arguments["width"], arguments["kernel"], padding="same"), nn.Flatten())

    supernet, inputs = Supernet(build, [{"width": 4, "kernel": 5}]), torch.randn(3, 2, 7)
    weight, alone = supernet.get_parameter("0.weight"), build({"width": 2, "kernel": 3})
    alone.load_state_dict({"0.weight": weight[:2, :, 1:4], "0.bias": supernet.get_parameter("0.bias")[:2]})
    supernet.select({"width": 2, "kernel": 3})
    for model in (supernet.bind(), alone):
        model(inputs).square().sum().backward()
    torch.testing.assert_close(weight.grad, nn.functional.pad(alone[0].weight.grad, (1, 1, 0, 0, 0, 2)))


@pytest.mark.parametrize(
    ("autohas", "keys", "budget"),
    [
        ({"trainings": 2}, {}, 2 * (300 + 128 / 48)),
        ({}, {"budget_steps": 700}, 700),
        ({"trainings": 2, "quorum": {"static": {"k": 2}}}, {"workers": 3}, 2 * (300 + 128 / 48)),
    ],
)
def test_the_search_finds_the_only_good_architecture_within_its_budget(autohas, keys, budget, tmp_path):
    outcome, recorder = search(make_spec(tmp_path, autohas, **keys), make_virtual_opener())
    assert recorder.list_params("trial")[0]["model"] == {"width": 16, "activation": "relu"}
    assert load_file(outcome.folder / "model.safetensors")["0.weight"].shape == (16, 2)
    assert recorder.count_steps() == pytest.approx(budget, rel=0.03)


def test_a_drain_notice_snapshots_the_replicas(tmp_path):
    top = {"times": {"snapshot_s": 1e6}, "resources": {"per_worker": {"gpu": 1}}}
    spec = make_spec(tmp_path, {"trainings": 2}, top)
    core = build_core(spec, ready=True)
    pool = InlinePool(2, LocalTask(spec).execute(MemoryValues()))
    training = core.strategy.state[1]
    events = run_event_loop(core, pool)
    while training.step < 5:
        batch, _ = next(events)
    pool.submit(core.handle(EventBatch(batch.now_s, (), drain=True)).submit)
    assert core.strategy.is_saving_worker_state
    while training.step < 10:
        next(events)
    assert not core.strategy.is_saving_worker_state
    assert "shard.1" in training.exchange.snapshot.inputs
    assert len(training.exchange.log) <= 5


def measure_gpu_s(state, budget, slowdown=1, top=None, **keys):
    """Return the GPU-seconds of a search on half GPUs. A step takes 1 s, and `slowdown` s from the 60th second on."""
    top = {"resources": {"per_worker": {"gpu": 0.5}}, **(top or {})}
    schedule = {"name": "OneCycleLR", "max_lr": 0.03, "total_steps": "100%"}
    keys = {"epochs": 0.5, **({} if "space" in keys else {"learning_rate_schedule": schedule}), **keys}
    spec, now_s = make_spec(state, {}, top, budget_gpu_s=budget, **keys), 0.0
    values, core = MemoryValues(), build_core(spec, ready=True)
    execute = with_resident_outputs(make_executor(values, Context(Xor(), 0)), values)

    def execute_and_count(work):
        nonlocal now_s
        outputs, metrics = execute(work)
        now_s += count_steps(work, metrics) * (1 if now_s < 60 else slowdown)
        return outputs, metrics

    for _ in run_event_loop(core, InlinePool(spec.search.max_worker_count, execute_and_count, lambda: now_s)):
        pass
    assert core.strategy.final_selection.done
    return now_s / 2


@pytest.mark.parametrize(
    ("budget", "keys"),
    [
        (100, {}),
        (200, {"slowdown": 2, "confirm": {"top": 1}, "epochs": 0.2}),
        (100, {"slowdown": 0.5}),
        (200, {"space": TUNED}),
        (200, {"space": TUNED, "workers": 8, "budget_steps": 900}),
    ],
)
def test_a_search_spends_its_gpu_seconds(budget, keys, tmp_path):
    assert measure_gpu_s(tmp_path, budget, **keys) == pytest.approx(budget, rel=0.05)


def test_the_smaller_of_two_budgets_applies(tmp_path):
    assert measure_gpu_s(tmp_path, 200, budget_steps=200) == pytest.approx(100, rel=0.03)


@pytest.mark.parametrize("budget", [100, 103])
def test_progress_ends_at_its_total_and_counts_the_rounds_of_the_shared_training(budget, tmp_path):
    outcome, recorder = search(make_spec(tmp_path, {}, budget_steps=budget, epochs=0.2))
    assert outcome.done == outcome.total == 1
    assert [row.step for row in recorder.rows if "searched" in row.metrics][-1] >= outcome.rounds - 2


def test_the_shared_training_follows_the_searched_learning_rate(tmp_path):
    # every architecture can learn, so that each of the few rewards depends on the learning rate
    space = {"model.width": {"choice": [16, 32]}, "optimizer.lr": {"choice": [1e-6, 1e-4, 1e-2]}}
    _, recorder = search(make_spec(tmp_path, {"trainings": 4}, space=space, confirm={"top": 1}))
    rates = [params["optimizer"]["lr"] for params in recorder.list_params("aggregate")]
    assert rates[0] == pytest.approx(1e-4)
    assert rates[-1] == recorder.list_params("trial")[0]["optimizer"]["lr"] > 1e-3


def test_options_are_sampled_uniformly_in_the_first_half_of_training(tmp_path):
    _, recorder = search(make_spec(tmp_path, {"trainings": 2}))
    gradients = recorder.list_params("gradient")
    early = [exp(params["drawn"][1]) for params in gradients[: len(gradients) // 2] if "drawn" in params]
    assert early == pytest.approx([0.25] * len(early))
    assert max(exp(params["drawn"][1]) for params in gradients[-20:]) > 0.6


@pytest.mark.parametrize(("before", "after"), [([3, -2, 1], [1, -2, 1]), ([0, 5], [0, 0]), ([2], [2])])
def test_remove_lead_keeps_worse_options_behind(before, after):
    policy = Policy([Category("model.width", tuple(range(len(before))))])
    policy.state.logits[0] = list(before)
    policy.remove_lead(0)
    assert policy.state.logits == [after]


def test_ranks_ignore_the_size_of_differences_and_share_ties():
    assert rank([0.9, -100.0, 0.91, 0.9, 0.95]) == [0.375, 0.0, 0.75, 0.375, 1.0]


@pytest.mark.parametrize(
    ("autohas", "space", "expected"),
    [
        ({}, SPACE, True),
        ({"cost": {"parameters": 9}}, SPACE, True),
        ({"updates": 5}, SPACE, False),
        ({}, {**SPACE, "batch_size": {"choice": [8, 16]}}, False),
        ({}, {"optimizer.lr": {"log": [0.01, 0.1]}}, False),
    ],
)
def test_a_supernet_is_the_default_of_searches_that_it_fits(autohas, space, expected, tmp_path):
    spec = make_spec(tmp_path, autohas, space=space)
    for one in (spec, Spec.model_validate_json(spec.model_dump_json())):
        assert isinstance(SEARCH.strategy(one), supernet_search.SupernetSearch) == expected


def test_without_a_budget_all_finalists_are_retrained(tmp_path, monkeypatch):
    monkeypatch.setattr(supernet_search, "DEFAULT_STEPS", 100)
    _, recorder = search(make_spec(tmp_path, {}, epochs=0.2))
    assert len(recorder.list_params("trial")) == 6
    assert recorder.count_steps() == pytest.approx(100 + 6 * (20 + 128 / 48), rel=0.03)


def test_a_supernet_refuses_a_layer_that_it_lacks():
    def build(arguments):
        return nn.Sequential(*(nn.Linear(2, 2) for _ in range(arguments["depth"])))

    supernet = Supernet(build, [{"depth": 1}])
    with pytest.raises(ModelUnsupported, match=r"1\.(weight|bias)"):
        supernet.select({"depth": 2})


class OptionalLayers(Xor):
    """Without both optional layers, the last one has a name that no other architecture gives it."""

    def model(self, norm=True, dropout=True):
        optional = [nn.LayerNorm(16)] * norm + [nn.Dropout(0.1)] * dropout
        return nn.Sequential(nn.Linear(2, 16), nn.ReLU(), *optional, nn.Linear(16, 2))


def test_short_runs_replace_a_default_supernet_that_lacks_a_layer(tmp_path):
    def check_options(autohas, dropout=(False, True)):
        space = {"model.norm": {"choice": [False, True]}, "model.dropout": {"choice": list(dropout)}}
        return check(make_spec(tmp_path, autohas, {"task": f"{__name__}:OptionalLayers"}, space=space))

    assert isinstance(SEARCH.strategy(check_options({}, [True])), supernet_search.SupernetSearch)
    short = check_options({"cost": {"parameters": 99}}).search
    assert (short.autohas.weights, short.autohas.cost.parameters) == ("kept", 99)
    with pytest.raises(SpecInvalid, match=r"2\.(weight|bias).*kept"):
        check_options({"weights": "supernet"})


def test_a_scripted_model_trains_the_shared_weights():
    supernet, inputs = Supernet(lambda _: script_module(nn.Linear(2, 1)), [{}]), torch.tensor([3.0, 4.0])
    supernet.bind()(inputs).backward()
    assert torch.equal(supernet.get_parameter("weight").grad, inputs[None])


@pytest.mark.parametrize("target", [{"parameters": 9}, {"flops": 8}])
@pytest.mark.usefixtures("accepts_chance")
def test_a_cost_target_outweighs_the_metric(target, tmp_path):
    _, recorder = search(make_spec(tmp_path, {"trainings": 2, "cost": {**target, "weight": 1}}, epochs=1))
    assert recorder.list_params("trial")[0]["model"]["width"] == 1


def test_batch_norm_evaluates_a_single_sample_as_a_new_layer_does():
    model, inputs = Supernet(lambda _: nn.BatchNorm1d(3), [{}]).eval().bind(), torch.arange(6.0).view(2, 3)
    torch.testing.assert_close(model(inputs[1:]), nn.BatchNorm1d(3).eval()(inputs[1:]))
    torch.testing.assert_close(model(inputs), nn.BatchNorm1d(3)(inputs))


@pytest.mark.parametrize("variant", [{"trainings": 2}, {"updates": 5, "steps": 10, "weights": "fresh"}])
@pytest.mark.usefixtures("accepts_chance")
def test_no_finalist_exceeds_a_cost_limit_however_small_the_penalty(variant, tmp_path):
    cost = {"parameters": 50, "weight": 1e-6, "limit": True}
    _, recorder = search(make_spec(tmp_path, {**variant, "cost": cost}))
    assert {params["model"]["width"] for params in recorder.list_params("trial")} == {1}


@pytest.mark.parametrize(("limit", "widths"), [(120, {16}), pytest.param(100, set(), marks=pytest.mark.soak)])
def test_no_finalist_is_below_the_minimum_share_of_a_limit(limit, widths, tmp_path):
    cost = {"parameters": limit, "weight": 1e-6, "limit": True, "min_share": 0.8}
    spec = make_spec(tmp_path, {"trainings": 12, "cost": cost}, epochs=0.05)
    outcome = start(spec, open_pool=open_inline_pool, observers=[recorder := Recorder()])
    assert {params["model"]["width"] for params in recorder.list_params("trial")} == widths
    assert widths or outcome.reason == Mentions("min_share")


def test_an_unsatisfiable_cost_limit_fails_the_search(tmp_path):
    spec = make_spec(tmp_path, {"trainings": 2, "cost": {"parameters": 2, "limit": True}})
    outcome = start(spec, open_pool=open_inline_pool)
    assert (outcome.outcome, outcome.reason) == ("failed", Mentions("cost"))


def test_a_resumed_search_ends_with_the_same_model(tmp_path):
    spec, stop = make_spec(tmp_path, {"trainings": 2}), StopAfter(100)
    cut = start(spec, open_pool=open_inline_pool, stop=stop, observers=[stop])
    assert cut.outcome == "interrupted"
    resume(cut.folder, open_pool=open_inline_pool)
    models = [load_file(outcome.folder / "model.safetensors") for outcome in (cut, search(spec)[0])]
    torch.testing.assert_close(*models, rtol=0, atol=0)


@pytest.mark.soak
def test_gpu_workers_search_with_an_all_reduce(tmp_path):
    spec = make_spec(
        "runs", {}, {"resources": {"per_worker": {"gpu": 1}}}, workers=2, budget_gpu_s=10**6, budget_steps=600
    )
    (tmp_path / "spec.json").write_text(spec.model_dump_json(exclude_unset=True))
    status, output = standin.run_ripieno("run", "spec.json", folder=tmp_path)
    assert status == 0, output
    (model,) = tmp_path.glob("runs/*/model.safetensors")
    assert load_file(model)["0.weight"].shape == (16, 2)


@pytest.mark.parametrize(
    ("autohas", "keys", "rejected"),
    [
        ({"trainings": 2, "updates": 5}, {}, "updates"),
        ({"trainings": 2, "weights": "kept"}, {}, "trainings"),
        ({"weights": "kept"}, {"budget_gpu_s": 60, "top": {"resources": {"per_worker": {"gpu": 1}}}}, "budget_gpu_s"),
        ({"trainings": 2}, {"space": {**SPACE, "batch_size": {"choice": [8, 16]}}}, "space"),
        ({"trainings": 2}, {"space": {"optimizer.lr": {"log": [0.01, 0.1]}}}, "space"),
    ],
)
def test_options_that_a_supernet_does_not_support_are_rejected(autohas, keys, rejected, tmp_path):
    assert [violation.paths[0][-1] for violation in validate_spec(make_spec(tmp_path, autohas, **keys))] == [rejected]


@pytest.mark.parametrize(
    ("schedule", "rejected"),
    [
        ({"name": "OneCycleLR", "max_lr": 0.1, "total_steps": "100%"}, ["optimizer.lr", "optimizer.momentum"]),
        ({"name": "CyclicLR", "base_lr": 0.01, "max_lr": 0.1, "cycle_momentum": False}, ["optimizer.lr"]),
        ({"name": "CosineAnnealingLR", "T_max": "100%"}, []),
    ],
)
def test_searching_an_option_that_the_schedule_overwrites_is_rejected(schedule, rejected, tmp_path):
    space = {"optimizer.lr": {"log": [0.01, 0.1]}, "optimizer.momentum": {"float": [0.5, 0.9]}}
    spec = make_spec(tmp_path, {}, method="random", space=space, learning_rate_schedule=schedule)
    assert [violation.paths[0][-1] for violation in validate_spec(spec)] == rejected


def test_a_trials_schedule_equals_torchs_across_segments():
    context, model = Context(Xor(), 0), Xor().model()
    schedule = {"settings": {"name": "OneCycleLR", "max_lr": 0.3, "total_steps": "100%"}, "per": "round", "epochs": 1}
    params = {"number": 0, "batch_size": 160, "model": {}, "validation": None, "schedule": schedule}
    params["optimizer"] = {"name": "sgd", "lr": 0.1, "momentum": 0.9}
    flat = context.model({})
    state = {"weights": flat.weights()}
    model.load_state_dict(flat.module.state_dict())
    for first, end in ((0, 0.3), (0.3, 1)):
        state = run_kind("trial", state, {**params, "start": first, "end": end}, context)[0]

    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.3, total_steps=10)
    for indices in context.with_seed(derive_seed(0, "trial", 0)).order(0).split(160):
        inputs, targets = context.dataset(Split.TRAIN)[indices]
        optimizer.zero_grad()
        cross_entropy(model(inputs), targets).backward()
        optimizer.step()
        scheduler.step()
    assert torch.equal(state["weights"]["parameters"], nn.utils.parameters_to_vector(model.parameters()))


@pytest.mark.parametrize(("example", "argument"), [("mobilenet", "block0"), ("transformer", "layer0")])
def test_the_examples_nested_model_arguments_are_built_as_mappings(example, argument):
    file = Path(__file__).parents[2] / "examples" / "architecture_search" / f"{example}.yaml"
    spec = Spec.model_validate(yaml.safe_load(file.read_text()))
    arguments = spec.search.pick_example_model()
    assert len(arguments[argument]) == 3
    assert not list(validate_spec(spec))
    assert isinstance(load_task(spec.task).model(**arguments), nn.Module)


@pytest.mark.slow
@pytest.mark.usefixtures("accepts_chance")
def test_the_plan_is_what_runs_and_the_winner_is_exported_with_its_arguments(tmp_path):
    spec = make_spec(tmp_path, {"trainings": 2}, epochs=1, workers=1)
    plan = dict(SEARCH.plan(spec, LocalTask(spec)))
    outcome, recorder = search(spec)
    result = SearchResult.load("last", state=tmp_path)
    assert f"{sum('subnet' in one.work.params for one in recorder.results)} gradients" in plan["supernet"]
    assert prod(map(int, re.findall(r"\d+", plan["confirmation"]))) == len(result.trials) == 1
    export(outcome.run, tmp_path, tmp_path / "winner")
    arguments = json.loads((tmp_path / "winner/arguments.json").read_text())
    assert {f"model.{name}": value for name, value in arguments.items()} == result.best_config
    Xor().model(**arguments).load_state_dict(load_file(tmp_path / "winner/model.safetensors"))
