"""A simulated search for testing searchers: segments finish in any order, and some diverge or fail."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import TypeAlias

from ripieno.orchestrator.engine.journal.snapshots import from_json, to_json
from ripieno.orchestrator.engine.spaces.search_space import Config
from ripieno.orchestrator.engine.spaces.trial_score import WORST
from ripieno.orchestrator.search.methods.searcher_interface import Checkpoint, Scope, Searcher, Segment

Value: TypeAlias = Callable[[Config, float], float]
"""A configuration's score after a number of epochs; higher is better."""


@dataclass
class SimulatedSearch:
    """The searcher under test and its history. `slots` segments run concurrently."""

    searcher: Searcher
    value: Value
    random: Random
    slots: int = 4
    diverge: float = 0.0
    fail: float = 0.0
    running: list[Segment] = field(default_factory=list)
    started: list[Segment] = field(default_factory=list)
    scores: dict[Checkpoint, float] = field(default_factory=dict)  # of segments that did not fail
    min_scores: dict[Checkpoint, float] = field(default_factory=dict)  # each checkpoint's `Segment.least`

    def step(self) -> bool:
        """Fill the free slots, then finish one segment. Return False if nothing was left."""
        while len(self.running) < self.slots and (segment := self.searcher.next()) is not None:
            self.check(segment)
            self.running.append(segment)
            self.started.append(segment)
        if not self.running:
            return False
        segment = self.running.pop(self.random.randrange(len(self.running)))
        draw = self.random.random()
        if draw < self.fail:
            self.searcher.failed(segment.trial)
        else:
            diverged = draw < self.fail + self.diverge
            score = WORST if diverged else self.value(segment.config, segment.end)
            self.scores[Checkpoint(segment.trial, segment.end)] = score
            self.searcher.told(segment.trial, score)
        return True

    def run(self) -> SimulatedSearch:
        while self.step():
            pass
        return self

    def check(self, segment: Segment) -> None:
        """Assert the invariants that every searcher's segments must satisfy."""
        assert segment.trial not in {other.trial for other in self.running}, "a trial runs twice concurrently"
        assert segment.end > segment.start >= 0
        if segment.source is not None:
            assert self.scores[segment.source] > WORST, "the source checkpoint diverged"
            assert self.scores[segment.source] >= self.min_scores[segment.source], "the source checkpoint was pruned"
        self.min_scores[Checkpoint(segment.trial, segment.end)] = segment.least
        needed = set(self.searcher.needed())
        assert {other.source for other in (*self.running, segment)} - {None} <= needed, "a source in use was released"

    def best(self) -> float:
        return max(self.scores.values())


def copy_searcher(searcher: Searcher, make: Callable[[], Searcher]) -> Searcher:
    """Rebuild a searcher from its state after a JSON round trip."""
    state = dump_state(searcher)
    copy = make()
    copy.state = from_json(json.loads(state), copy.state)
    assert dump_state(copy) == state
    return copy


def dump_state(searcher: Searcher) -> str:
    """Serialize a searcher's state as JSON."""
    return json.dumps(to_json(searcher.state), allow_nan=False)


def score_bowl(config: Config, epochs: float) -> float:
    """Score a configuration: best at lr 0.1 and momentum 0.8, and approaching 1 with more epochs."""
    value = 1.0
    for name, setting in config.items():
        if name == "optimizer.lr":
            assert isinstance(setting, float)
            value -= abs(setting - 0.1)
        elif name == "optimizer.momentum":
            assert isinstance(setting, float)
            value -= abs(setting - 0.8)
        elif isinstance(setting, int | float):
            value -= abs(setting) / 1e6
    return value - 1 / (1 + epochs)


__all__ = ["Scope", "SimulatedSearch", "copy_searcher", "dump_state", "score_bowl"]
