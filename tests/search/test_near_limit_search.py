"""AutoHAS under a cost limit: the sizes that it samples, where its policy starts, and spaces with no model near it."""

from collections import Counter
from itertools import pairwise, product
from math import prod
from random import Random

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn

from ripieno.orchestrator.engine.spaces.space_discretization import Category
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.search.autohas.strategy.model_cost_limits import ModelCosts
from ripieno.orchestrator.search.autohas.strategy.near_limit_sampling import CostSurvey, NearLimitSampler
from ripieno.orchestrator.search.autohas.strategy.uniform_scaling import list_uniformly_scaled
from ripieno.orchestrator.search.methods.autohas_policy import INACTIVE, Policy
from tests.search.test_supernet_search import Recorder, Xor, make_spec, search
from tests.support.digits_runs import StopAfter, open_inline_pool
from tests.support.message_assertions import Mentions

pytestmark = pytest.mark.integration

SIZES = [2, 4, 8, 12, 16, 24, 32]
SPACE = {"model.first": {"choice": SIZES}, "model.second": {"choice": SIZES}}


class TwoLayers(Xor):
    def model(self, first, second):
        return nn.Sequential(nn.Linear(2, first), nn.ReLU(), nn.Linear(first, second), nn.ReLU(), nn.Linear(second, 2))


class DeadIfSquare(TwoLayers):
    """No uniformly scaled model can learn."""

    def model(self, first, second):
        return nn.Sequential(super().model(first, second), nn.Threshold(1e9 if first == second else -1e9, 0))


class Stack(Xor):
    def model(self, depth, inner):
        blocks = (nn.Sequential(nn.Linear(4, inner), nn.ReLU(), nn.Linear(inner, 4)) for _ in range(depth))
        return nn.Sequential(nn.Linear(2, 4), nn.Sequential(*blocks), nn.Linear(4, 2))


class PretrainedStack(Stack):
    def model(self, depth, inner):
        with torch.random.fork_rng():
            torch.manual_seed(0)
            return super().model(depth, inner)


def count_parameters(first, second):
    return 3 * first + (first + 1) * second + 2 * second + 2


def make_limited_spec(state, limit, task=TwoLayers, cost=None, **keys):
    autohas = {"trainings": 1, "cost": {"parameters": limit, "limit": True, **(cost or {})}}
    return make_spec(state, autohas, {"task": f"{__name__}:{task.__name__}"}, **{"space": SPACE, **keys})


def list_sampled(recorder):
    return [tuple(params["subnet"]["model"].values()) for params in recorder.list_params("gradient")]


def get_winner(recorder):
    return tuple(recorder.list_params("trial")[0]["model"].values())


def test_the_search_samples_near_the_limit_and_starts_at_the_uniformly_scaled_model(tmp_path):
    _, recorder = search(make_limited_spec(tmp_path, 360, epochs=5))
    near = {sizes for sizes in product(SIZES, SIZES) if 288 <= count_parameters(*sizes) <= 360}
    sampled = list_sampled(recorder)
    assert sum(sizes in near for sizes in sampled) > 0.9 * len(sampled)
    assert len(near & set(sampled)) > 1
    assert Counter(sampled[:20]).most_common(1)[0][0] == (16, 16)
    assert get_winner(recorder) in near


@pytest.mark.parametrize(
    ("task", "has_start", "sizes"), [(Stack, False, (3, 8)), (Stack, True, (1, 16)), (PretrainedStack, False, (1, 16))]
)
@pytest.mark.usefixtures("accepts_chance")
def test_pretrained_weights_make_the_policy_start_by_dropping_layers(task, has_start, sizes, tmp_path):
    save_file(Stack().model(4, 16).state_dict(), file := tmp_path / "start.safetensors")
    space = {"model.depth": {"choice": [1, 2, 3, 4]}, "model.inner": {"choice": [4, 8, 16]}}
    spec = make_limited_spec(tmp_path, 260, task, space=space, epochs=1, start=str(file) if has_start else None)
    assert Counter(list_sampled(search(spec)[1])).most_common(1)[0][0] == sizes


def test_the_policy_leaves_a_uniformly_scaled_model_that_cannot_learn(tmp_path):
    _, recorder = search(make_limited_spec(tmp_path, 400, DeadIfSquare, epochs=5))
    first, second = get_winner(recorder)
    assert first != second
    assert 320 <= count_parameters(first, second) <= 400


@pytest.mark.parametrize(("limit", "cost"), [(360, {"min_share": 0.0}), (100_000, {})])
def test_all_sizes_are_sampled_without_a_lower_bound_or_under_a_limit_that_excludes_nothing(limit, cost, tmp_path):
    _, recorder = search(make_limited_spec(tmp_path, limit, cost=cost))
    assert min(count_parameters(*sizes) for sizes in list_sampled(recorder)) < 100


def test_without_a_model_near_the_limit_the_largest_one_within_it_is_trained(tmp_path):
    space = {"model.first": {"choice": [2, 8, 64]}, "model.second": {"choice": [2, 8, 64]}}
    outcome, recorder = search(make_limited_spec(tmp_path, 200, space=space))
    assert get_winner(recorder) == (8, 8)
    assert dict(outcome.rows)["sampled"] == Mentions(f"{count_parameters(8, 8) / 200:.0%}")


@pytest.mark.parametrize(
    ("limit", "cost", "facts"), [(10, {}, "10 … 18"), (2000, {"min_share": 0.9}, "1218 … min_share")]
)
def test_an_impossible_range_fails_before_any_training_and_names_the_closest_cost(limit, cost, facts, tmp_path):
    spec = make_limited_spec(tmp_path, limit, cost=cost)
    outcome = start(spec, open_pool=open_inline_pool, observers=[recorder := Recorder()])
    assert (outcome.outcome, outcome.reason.replace("1,218", "1218")) == ("failed", Mentions(facts))
    assert not recorder.list_params("gradient")


@pytest.mark.parametrize("batches", [2, 40, 90])
def test_a_resumed_search_ends_with_the_same_model(batches, tmp_path):
    spec, stop = make_limited_spec(tmp_path, 360, validate_every=0.1), StopAfter(batches)
    cut = start(spec, open_pool=open_inline_pool, stop=stop, observers=[stop])
    assert cut.outcome == "interrupted"
    resume(cut.folder, open_pool=open_inline_pool)
    models = [load_file(outcome.folder / "model.safetensors") for outcome in (cut, search(spec)[0])]
    torch.testing.assert_close(*models, rtol=0, atol=0)


def test_uniform_scaling_rounds_each_size_down_and_ignores_other_decisions():
    decisions = [
        Category("model.width", (64, 16, 32)),
        Category("model.kind", ("plain", "gated")),
        Category("model.gates", (1, 2), parent=1, parent_option=1),
        Category("model.depth", (1, 2, 3)),
    ]
    sizes = [(1, 0), (2, 0), (2, 1), (0, 2)]
    assert list_uniformly_scaled(decisions) == [(width, 0, INACTIVE, depth) for width, depth in sizes]


@pytest.mark.parametrize(
    ("cost", "limit"),
    [
        (sum, 20),
        (prod, 3000),
        (lambda sizes: sum(a * b for a, b in pairwise(sizes)), 70),
        (lambda sizes: sum(sizes[1:]) * 100 / sizes[0] ** 2, 200),  # like a stride
    ],
)
def test_most_samples_of_a_million_architectures_are_in_the_range(cost, limit):
    options = (1, 2, 3, 4)
    decisions, state = [Category(f"model.size{number}", options) for number in range(10)], CostSurvey()
    sampler = NearLimitSampler(state, decisions, ModelCosts({"flops": limit}, 0.1, limit=True))

    def measure(cell):
        return {"flops": float(cost([options[option] for option in cell]))}

    while not state.done:
        sampler.end_round([measure(cell) for cell in sampler.begin_round(0)])
    assert len(state.measured) < 80
    policy, random, drawn = Policy(decisions), Random(0), []
    for _ in range(200):
        drawn.append(cell := sampler.draw(policy, random))
        sampler.record(cell, measure(cell))
    assert len({cell for cell in drawn if 0.8 * limit <= measure(cell)["flops"] <= limit}) > 100
