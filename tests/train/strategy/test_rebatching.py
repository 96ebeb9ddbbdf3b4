"""The planner of `rebatch`, and its estimates."""

from itertools import chain, product
from math import ceil
from random import Random

import pytest

from ripieno._shared.pass_planning.pass_estimation import Padding, PassCost, TimedPass, infer_collation
from ripieno._shared.pass_planning.rebatching import PassModel, propose_plans


@pytest.mark.parametrize("seed", range(8))
def test_every_plan_has_each_sample_once_and_keeps_the_limits(seed):
    random = Random(seed)
    planned = 0
    for _ in range(40):
        lockstep = random.choice([1, 1, 2, 4])
        speeds = [random.choice([1, 1, 0.3, 1.5]) for _ in range(lockstep * random.randint(1, 3))]
        multiple = random.choice([1, 1, 2])
        lengths = [int(random.lognormvariate(3, 1.5)) for _ in range(multiple * random.randint(1, 80))]
        model = PassModel(random.choice([1, 40, 900]), random.choice([60, 800]), random.randint(2, 32), seed % 2 == 0)
        for _, plan in propose_plans(lengths, speeds, model, lockstep=lockstep, multiple=multiple):
            planned += 1
            assert sorted(chain(*chain(*plan))) == list(range(len(lengths)))
            assert all(0 < len(own) == len(plan[rank - rank % lockstep]) for rank, own in enumerate(plan))
            for batch in chain(*plan):
                assert 0 < len(batch) <= model.max_rows
                assert len(batch) % multiple == 0
                assert len(batch) == multiple or model.count_tokens([lengths[i] for i in batch]) <= model.budget
    assert planned > 30


def test_plans_are_close_to_the_best_of_all_with_two_passes_per_rank():
    model = PassModel(20, 1000, 8)
    speeds = [1.0, 0.6]
    ratios = []
    for seed in range(6):
        random = Random(seed)
        lengths = [random.randint(5, 100) for _ in range(6)]

        def predict(places, lengths=lengths):
            batches = [
                [size for size, place in zip(lengths, places, strict=True) if place == slot] for slot in range(4)
            ]
            costs = [20 + len(batch) * max(batch) if batch else 0 for batch in batches]
            return max(sum(costs[:2]) / speeds[0], sum(costs[2:]) / speeds[1])

        ratios.append(propose_plans(lengths, speeds, model)[0][0] / min(map(predict, product(range(4), repeat=6))))
    assert sum(ratios) / len(ratios) < 1.1


def test_a_fast_rank_takes_a_second_pass_instead_of_a_larger_batch():
    fast, slow = propose_plans([1] * 32, [1, 1 / 3], PassModel(0.1, 16, 64))[0][1]
    assert (len(fast), sum(map(len, fast)), sum(map(len, slow))) == (2, 24, 8)


def test_costly_passes_are_merged():
    lengths = range(10, 330, 10)
    counts = [len(propose_plans(lengths, [1], PassModel(fixed, 20_000, 32))[0][1][0]) for fixed in (5, 200, 20_000)]
    assert counts[0] > counts[1] > counts[2] == 1


@pytest.mark.parametrize(
    "collate", [lambda cost: cost, lambda cost: cost + 2, lambda cost: ceil(cost / 8) * 8, lambda cost: min(cost, 64)]
)
def test_the_collated_lengths_are_inferred(collate):
    costs = [3, 9, 21, 30, 47, 300]
    sizes = [2 * collate(cost) for cost in costs]
    found = infer_collation(costs, sizes, 2 * sizes[-1], collate(300))
    assert found.padding is Padding.LONGEST
    assert found.measure([5, 100, 250]) == list(map(collate, [5, 100, 250]))


def test_joined_samples_a_fixed_length_and_wrong_costs_are_told_apart():
    assert infer_collation([3, 9, 20], [3, 9, 20], 23, 20).padding is Padding.NONE
    assert infer_collation([3, 9, 20], [32, 32, 32], 64, 32).padding is Padding.FIXED
    assert not infer_collation([3, 9, 20], [7, 30, 11], 60, 30).is_known


@pytest.mark.parametrize("true", [30, 600])
def test_the_fixed_cost_is_learned_in_spite_of_pauses(true):
    random = Random(0)
    cost = PassCost(150)
    for _ in range(30):
        sizes = [random.randint(50, 800) for _ in range(8)]
        cost.observe([TimedPass(size, 50, true + size + 2000 * (random.random() < 0.03)) for size in sizes])
    assert cost.fixed == pytest.approx(true, rel=0.4)


@pytest.mark.parametrize("attention", [0, 0.001, 0.002])
@pytest.mark.parametrize("true", [60, 600])
def test_attention_does_not_hide_the_fixed_cost(true, attention):
    random = Random(0)
    cost = PassCost(150)
    for _ in range(200):
        length = random.randint(20, 400)
        tokens = length * random.randint(1, 4)
        time_s = (true + tokens * (1 + attention * length)) * random.uniform(0.97, 1.03)
        cost.observe([TimedPass(tokens, length, time_s)])
    assert cost.fixed == pytest.approx(true, rel=0.3)
    assert cost.attention == pytest.approx(attention, rel=0.3, abs=0.0002)


@pytest.mark.parametrize("multiple", [1, 2])
def test_the_rank_with_the_longest_rows_gets_fewer_tokens_if_attention_is_costly(multiple):
    lengths = [400] * multiple + [100] * 10 * multiple  # one long row costs 2,000, as do ten short ones
    model = PassModel(fixed=1, budget=1000 * multiple, max_rows=20, attention=0.01)
    time, plan = propose_plans(lengths, [1.0, 1.0], model, multiple=multiple)[0]
    assert sorted(sum(map(len, own)) for own in plan) == [multiple, 10 * multiple]
    assert time == 1 + 2000 * multiple
