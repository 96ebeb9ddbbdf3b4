"""FedAvg as a plain PyTorch loop, under two ways of handling nearly empty clients.

At α = 0.1, most partitions leave some client with fewer than ten samples. Either it gets samples from the largest
client, as in `federate`, or the whole partition is redrawn.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import count
from statistics import fmean, stdev
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from benchmarks.harness import Target
from benchmarks.method_accuracy.fedlaw import CLIENTS, DECAY, LAST, LR, MLP, QUICK_ROUNDS, REFERENCE, ROUNDS
from benchmarks.method_accuracy.reference_values import make_agreement_target
from ripieno.trainers import Split, make_deterministic
from ripieno.trainers.data.client_partition import Dirichlet, partition

ALPHA, MINIMUM, BATCH = 0.1, 10, 64
SEEDS, QUICK_SEEDS = 5, 2


def partition_once(seed: int, data: Any) -> Sequence[Tensor]:
    """Partition the data as `federate` does."""
    return partition(Dirichlet(CLIENTS, seed, ALPHA, MINIMUM), data)


def partition_with_redraws(seed: int, data: Any) -> Sequence[Tensor]:
    """Redraw the partition until every client has enough samples."""
    draws = (partition(Dirichlet(CLIENTS, 1_000 * seed + number, ALPHA), data) for number in count())
    return next(parts for parts in draws if min(map(len, parts)) >= MINIMUM)


def accuracy(parts: Sequence[Tensor], seed: int, rounds: int) -> float:
    """Return the test accuracy in percent, averaged over the last rounds. Cost: 5 s."""
    train, test = (_load_split(split) for split in (Split.TRAIN, Split.TEST))
    torch.manual_seed(seed)
    model, scores = MLP().model(), []
    for number in range(rounds):
        start = nn.utils.parameters_to_vector(model.parameters()).detach().clone()
        mean = torch.zeros_like(start)
        for part in parts:
            # the parameters become views of this vector
            nn.utils.vector_to_parameters(start.clone(), model.parameters())
            optimizer = torch.optim.SGD(model.parameters(), LR * DECAY**number, momentum=0.9, weight_decay=5e-4)
            for indices in part[torch.randperm(len(part))].split(BATCH):
                optimizer.zero_grad()
                cross_entropy(model(train[0][indices]), train[1][indices]).backward()
                optimizer.step()
            mean += nn.utils.parameters_to_vector(model.parameters()).detach() * (len(part) / len(train[1]))
        nn.utils.vector_to_parameters(mean, model.parameters())
        if number >= rounds - LAST:
            with torch.no_grad():
                scores.append(float((model(test[0]).argmax(1) == test[1]).double().mean()))
    return 100 * fmean(scores)


def _load_split(split: Split) -> tuple[Tensor, Tensor]:
    data = MLP().data(split)
    images, labels = zip(*(data[index] for index in range(len(data))), strict=True)
    return torch.stack(images), torch.tensor(labels)


def rows(quick: bool) -> tuple[list[dict[str, Any]], list[Target]]:
    """Return one row per partitioning method."""
    make_deterministic(1)
    data, seeds = MLP().data(Split.TRAIN), range(QUICK_SEEDS if quick else SEEDS)
    found, targets = [], []
    for name, make_partition in (("given samples", partition_once), ("resampled partition", partition_with_redraws)):
        scores = [accuracy(make_partition(seed, data), seed, QUICK_ROUNDS if quick else ROUNDS) for seed in seeds]
        metrics = {"accuracy %": round(fmean(scores), 1), "sd": round(stdev(scores), 1)}
        by_seed = ", ".join(f"{value:.1f}" for value in scores)
        found.append({"clients below ten samples": name, "α": ALPHA, **metrics, "by seed": by_seed})
        if not quick:
            targets.append(make_agreement_target(f"FedAvg, {name}", scores, *REFERENCE["FedAvg", ALPHA], "research"))
    return found, targets
