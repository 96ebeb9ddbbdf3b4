"""A case's search in Optuna: `python -m benchmarks.shared_work.optuna_baseline CASE_FILE REMEDY`."""

from __future__ import annotations

import sys
from copy import deepcopy

import optuna
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from benchmarks.shared_work.cases import BATCH_SIZE, GROUPED, Case, read_case
from benchmarks.shared_work.plain_training import Samples, compute_accuracy, prepare, write_results


def shuffle(samples: Samples, remedy: str) -> Tensor:
    if remedy != GROUPED:
        return torch.randperm(len(samples.labels))
    from transformers.trainer_pt_utils import LengthGroupedSampler

    return torch.tensor([*LengthGroupedSampler(BATCH_SIZE, lengths=samples.count_tokens().tolist())])


def train_epoch(model: nn.Module, optimizer: torch.optim.Optimizer, samples: Samples, remedy: str) -> None:
    model.train()
    for batch in shuffle(samples, remedy).split(BATCH_SIZE):
        optimizer.zero_grad()
        cross_entropy(model(samples.inputs[batch]), samples.labels[batch]).backward()
        optimizer.step()


def search(case: Case, remedy: str) -> None:
    initial, splits = prepare(case, remedy)
    best, best_accuracy = initial, -1.0

    def objective(trial: optuna.Trial) -> float:
        nonlocal best, best_accuracy
        model = deepcopy(initial)
        trained = [weight for weight in model.parameters() if weight.requires_grad]
        optimizer = torch.optim.AdamW(trained, trial.suggest_categorical("lr", case.list_rates()), fused=True)
        for epoch in range(case.epochs):
            train_epoch(model, optimizer, splits["train"], remedy)
            accuracy = compute_accuracy(model, splits["validation"], remedy)
            trial.report(accuracy, epoch)
        if accuracy > best_accuracy:
            best, best_accuracy = model, accuracy
        return accuracy

    sampler = optuna.samplers.GridSampler({"lr": case.list_rates()}, seed=case.seed)
    optuna.create_study(direction="maximize", sampler=sampler).optimize(objective, n_trials=case.trials)
    write_results(best, splits["test"], remedy)


if __name__ == "__main__":
    search(read_case(sys.argv[1]), sys.argv[2])
