"""The work that both sides do. The sizes come from runs of the peers alone."""

from __future__ import annotations

import json
import math
import random
from collections.abc import Mapping
from pathlib import Path
from statistics import fmean
from typing import Literal, NamedTuple

MINILM = "sentence-transformers/all-MiniLM-L6-v2"
DINO = "facebook/dinov2-small"
CLASSES = {MINILM: 4, DINO: 10}
BATCH_SIZE = 16
CLIENTS, CLIENTS_PER_ROUND = 10, 5
TOKENS = 32
ALPACA_VARIATION = 0.81  # the standard deviation of its lengths over their mean
MAX_TOKENS = 512
OURS, SHARING_OFF = "Ripieno", "Ripieno, sharing off"
PEER, FEATURES, GROUPED = "peer", "features stored by hand", "group_by_length"
"""Optuna or pfl-research: plainly, and with each manual remedy."""


class Case(NamedTuple):
    """A grid search over AdamW's learning rate, or with `rounds` a federation that trains with SGD.

    Attributes:
        samples: The size of each split.
        rates: The lowest and the highest learning rate.
        lengths: The texts' numbers of tokens, which repeat if a split is longer.
        obstacle: What keeps the outputs of the frozen blocks from being constant.
    """

    checkpoint: str
    trained: Literal["head", "top block", "adapters", "all"]
    samples: Mapping[str, int]
    rates: tuple[float, float]
    trials: int = 1
    epochs: int = 1
    rounds: int = 0
    lengths: tuple[int, ...] = (TOKENS,)
    obstacle: Literal["", "dropout", "augmentation"] = ""
    seed: int = 0

    def list_rates(self) -> list[float]:
        low, high = self.rates
        return [low * (high / low) ** (trial / max(self.trials - 1, 1)) for trial in range(self.trials)]

    def shorten(self) -> Case:
        """Return the case of `--quick`, which only shows that every side works."""
        samples = dict.fromkeys(self.samples, BATCH_SIZE) | ({"train": 4 * CLIENTS} if self.rounds else {})
        return self._replace(samples=samples, trials=min(self.trials, 2), epochs=1, rounds=min(self.rounds, 2))

    def write(self, folder: Path) -> Path:
        (file := folder / "case.json").write_text(json.dumps(self._asdict()), encoding="utf-8")
        return file


def read_case(file: str) -> Case:
    return Case(**json.loads(Path(file).read_bytes()))


def draw_lengths(count: int, traces: Path | None) -> tuple[int, ...]:
    """Draw Alpaca's lengths, scaled to a mean of 48 tokens. Without a folder, they are log-normal with its spread."""
    generator = random.Random(0)
    if traces:
        stored = [*map(float, (traces / "instruction_alpaca.txt").read_text(encoding="utf-8").split())]
        drawn = generator.choices(stored, k=count)
    else:
        drawn = [generator.lognormvariate(0, math.sqrt(math.log(1 + ALPACA_VARIATION**2))) for _ in range(count)]
    scale = 48 / fmean(drawn)
    return tuple(min(max(4, round(length * scale)), MAX_TOKENS) for length in drawn)


def _splits(train: int, validation: int, test: int) -> Mapping[str, int]:
    return {"train": train, "validation": validation, "test": test}


CASES: Mapping[str, Case] = {
    "search": Case(MINILM, "top block", _splits(320, 96, 256), (1e-4, 1e-3), trials=12, epochs=3),
    "federation": Case(MINILM, "top block", _splits(320, 96, 256), (0.2, 0.2), rounds=76),
    "head": Case(DINO, "head", _splits(160, 64, 256), (1e-3, 1e-2), trials=9, epochs=3),
    "lora": Case(MINILM, "adapters", _splits(160, 48, 160), (1e-3, 4e-3), trials=7, epochs=2),
    "unshared": Case(MINILM, "all", _splits(160, 48, 256), (5e-5, 2e-4), trials=5, epochs=2),
    "dropout": Case(MINILM, "top block", _splits(128, 4, 4), (1e-4, 1e-3), trials=6, epochs=2, obstacle="dropout"),
    "augmentation": Case(DINO, "head", _splits(128, 4, 4), (1e-3, 1e-2), trials=6, epochs=2, obstacle="augmentation"),
}
