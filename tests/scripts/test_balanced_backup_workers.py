"""`balance` with `BackupWorkers`, without an engine. The oracle is one process that takes DDP's global batches."""

from collections import Counter

import pytest
import torch
from torch.utils.data import DataLoader

from ripieno._shared.ballots import Part, Position
from ripieno.distributed import BackupWorkers, balance
from ripieno.orchestrator.train.strategy.batch_coverage import ExtraWork, assign_missing, find_coverage
from tests.scripts.test_own_loop import SOAK, case
from tests.support.own_loops.backups import recompute
from tests.support.own_loops.launch import assert_identical, launch, train

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]


def assert_matches_ddp(results, **options):
    """All ranks have the same weights and number their steps alike, and both are those of the unbalanced script."""
    assert_identical(results)
    weights, history = recompute(len(results), **options)
    torch.testing.assert_close(results[0]["weights"], weights, rtol=1e-3, atol=1e-4)
    assert {step: entry[:2] for step, entry in results[0]["state"].items()} == {
        step: entry[:2] for step, entry in history.items()
    }
    if not options.get("tokens"):  # a rank's logged value is the plain mean of its batches
        losses = [entry[2] for entry in results[0]["state"].values()]
        assert losses == pytest.approx([entry[2] for entry in history.values()], rel=1e-3)


@pytest.mark.parametrize(
    "options",
    [
        case("straggler", faults={"slow": 1}, pass_s=0.03, epochs=3),
        case("tokens and loader workers", SOAK, faults={"slow": 0}, pass_s=0.03, epochs=3, tokens=True, loaders=1),
        case("full quorum", SOAK, faults={"slow": 2}, pass_s=0.03, epochs=3, quorum="full", start_step=2),
    ],
)
def test_a_slow_rank_computes_less_of_the_same_global_batch(tmp_path, options):
    results = train(tmp_path, "backups:train", 3, **options)
    assert_matches_ddp(results, **options)
    counts = [sum(map(len, result["own"].values())) for result in results]
    slow = options["faults"]["slow"]
    assert counts[slow] < 0.75 * max(counts)
    assert results[0]["speeds"][slow] < 0.7


@pytest.mark.parametrize(
    "options",
    [
        case("forward", stall=(1, 6, "forward")),
        case("overlapped backward", SOAK, stall=(0, 6, "backward"), ballast=True),
    ],
)
def test_others_repeat_the_batches_of_a_stalled_rank_which_then_gets_empty_steps(tmp_path, options):
    options |= {"epochs": 4, "pass_s": 0.02}
    results = train(tmp_path, "backups:train", 3, **options)
    assert_matches_ddp(results, **options)
    rank, step, _ = options["stall"]
    others = [batch for result in results if result is not results[rank] for batch in result["own"][step]]
    assert len(others) == 12
    assert results[rank]["own"][step + 1] == []


@pytest.mark.parametrize("options", [case("small"), case("overlapped backward", SOAK, ballast=True, tokens=True)])
def test_ranks_that_are_done_take_over_from_one_that_has_become_slow(tmp_path, options):
    options |= {"epochs": 3, "pass_s": 0.1, "slowdown": (1, 8)}
    results = train(tmp_path, "backups:train", 3, **options)
    assert_matches_ddp(results, **options)
    assert len(results[0]["own"][8]) + len(results[2]["own"][8]) == 12
    assert len(results[1]["own"][8]) == 1  # a stall's deadline would have let it begin a second batch
    assert results[0]["speeds"][1] < 0.5


def test_without_accumulation_the_quorum_skips_and_each_batch_is_still_used(tmp_path):
    results = train(tmp_path, "backups:train", 3, accumulate=1, quorum=2, faults={"slow": 2}, pass_s=0.05, samples=60)
    assert_identical(results)
    assert any(not batches for batches in results[2]["own"].values())
    computed = Counter(row for result in results for batches in result["own"].values() for b in batches for row in b)
    assert computed.keys() == set(range(60))
    assert min(computed.values()) == 2


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        pytest.param({"quorum": 1}, "quorum=1 skips gradients", marks=SOAK),
        ({"mistake": "two backward passes"}, "exactly one backward pass"),
        pytest.param({"mistake": "lone skip"}, "at different batches", marks=SOAK),
    ],
)
def test_a_loop_that_would_train_differently_is_refused(tmp_path, options, cause):
    codes, output = launch(tmp_path, "backups:train", 2, **options)
    assert all(codes)
    assert cause in output


def test_all_ranks_may_skip_steps_leave_epochs_and_change_options(tmp_path):
    results = train(tmp_path, "backups:change_loops", 2)
    assert_identical(results)
    assert results[0]["state"] == 5 * 6


def make_positions(*parts, submitted=0):
    return {rank: Position(submitted=submitted, part=Part(part, 6, ())) for rank, part in enumerate(parts)}


def test_missing_batches_go_to_the_ranks_that_were_in_time():
    positions = make_positions((0, 3), (1, 4), (2, 5))
    coverage = find_coverage(6, [0, 2], positions)
    assert assign_missing(coverage, 1, positions) == {0: ExtraWork([1]), 2: ExtraWork([4])}


def test_a_batch_that_two_ranks_have_computed_is_counted_once():
    positions = make_positions((0, 3, 1), (1, 4), (2, 5))
    assert find_coverage(6, [0, 1, 2], positions) == ([0, 2], [4])


def test_if_no_gradient_is_left_the_waiting_ranks_start_over():
    positions = make_positions((), (0, 1, 2), submitted=7)
    positions[1].submitted = 6
    extras = assign_missing(find_coverage(6, [], positions), 7, positions)
    assert extras == {0: ExtraWork([0, 1, 2, 3, 4, 5], restarts=True)}


def test_a_single_process_counts_one_step_for_all_its_batches():
    module = torch.nn.Linear(1, 1)
    model = BackupWorkers(module, torch.optim.SGD(module.parameters()))
    for step in balance(DataLoader(torch.ones(12, 1), 2), model, accumulate=3):
        for batch in step:
            (model(batch).mean() * step.weight).backward()
    assert (model.step, module.bias.grad.item()) == (2, pytest.approx(2.0))
