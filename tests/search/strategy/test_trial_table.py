"""Trial checkpoints: needed ones are kept, and pruning costs amortized O(1) per segment."""

from __future__ import annotations

from collections.abc import Iterator
from random import Random

from hypothesis import given
from hypothesis import strategies as st

from ripieno.orchestrator.engine.core.messages import Ref
from ripieno.orchestrator.engine.spaces.trial_score import WORST
from ripieno.orchestrator.search.methods.searcher_interface import Checkpoint, Segment
from ripieno.orchestrator.search.strategy.trial_records import Status, TrialCheckpoint, TrialTable


def segment_over(table: TrialTable, trial: int, end: float, score: float) -> None:
    chain = table.begin(Segment(trial, {}, end), 0.0)
    chain.at = end
    if score > WORST:
        chain.weights, chain.optimizer = Ref(f"{trial}.{end}.weights"), Ref(f"{trial}.{end}.optimizer")
    table.record_end(chain, Status.WAITING, score)


def rank(kept: TrialCheckpoint) -> tuple[float, float, int]:
    return -kept.score, -kept.epochs, kept.trial


@given(st.integers(0, 2**32), st.integers(1, 5), st.integers(1, 200))
def test_only_needed_and_best_checkpoints_are_retained(seed: int, count: int, segments: int) -> None:
    random, table = Random(seed), TrialTable()
    ever: dict[Checkpoint, TrialCheckpoint] = {}
    needed: set[Checkpoint] = set()
    for number in range(segments):
        trial, end = random.randrange(40), float(number + 1)
        score = random.choice([WORST, random.randrange(5)])
        segment_over(table, trial, end, score)
        if score > WORST:
            ever[Checkpoint(trial, end)] = table.kept[trial][-1]
        needed = {checkpoint for checkpoint in needed if random.random() < 0.8} | {Checkpoint(trial, end)}
        table.keep(iter(needed), count)
        present = {kept.checkpoint for of_trial in table.kept.values() for kept in of_trial}
        firsts: dict[int, TrialCheckpoint] = {}
        for kept in sorted(ever.values(), key=rank):
            firsts.setdefault(kept.trial, kept)
        best = list(firsts.values())
        assert present >= needed & ever.keys()
        assert [kept.checkpoint for kept in table.best(1)] == [kept.checkpoint for kept in best[:1]]
        assert [kept.checkpoint for kept in table.best(count)] == [kept.checkpoint for kept in best[:count]]
        assert len(present) <= table.prune_above or len(present) <= len(needed) + count + 1


def test_needed_checkpoints_are_scanned_only_a_few_times() -> None:
    checks = 0

    def needed(trials: int) -> Iterator[Checkpoint]:
        nonlocal checks
        checks += 1
        yield from (Checkpoint(trial, 1.0) for trial in range(trials))

    table = TrialTable()
    for trial in range(2_000):
        segment_over(table, trial, 1.0, trial)
        table.keep(needed(trial + 1), 1)
    assert checks < 100
