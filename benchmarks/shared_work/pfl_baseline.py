"""A case's federation in pfl-research: `python -m benchmarks.shared_work.pfl_baseline CASE_FILE REMEDY`."""

from __future__ import annotations

import asyncio
import random
import sys
from itertools import chain, count
from typing import Any

import torch
from pfl.aggregate.simulate import SimulatedBackend
from pfl.algorithm.base import NNAlgorithmParams
from pfl.algorithm.federated_averaging import FederatedAveraging
from pfl.data.dataset import Dataset
from pfl.data.federated_dataset import FederatedDataset
from pfl.hyperparam.base import NNEvalHyperParams, NNTrainHyperParams
from pfl.metrics import Weighted
from pfl.model.pytorch import PyTorchModel
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from benchmarks.shared_work.cases import BATCH_SIZE, CLIENTS, CLIENTS_PER_ROUND, Case, read_case
from benchmarks.shared_work.plain_training import compute_accuracy, prepare, write_results


class PflModel(nn.Module):
    """The model with the interface that pfl requires. Clients evaluate nothing."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model

    def loss(self, inputs: Tensor, labels: Tensor) -> Tensor:
        return cross_entropy(self.model(inputs), labels)

    def metrics(self, inputs: Tensor, labels: Tensor) -> dict[str, Any]:
        return {"loss": Weighted(0.0, len(labels))}


def federate(case: Case, remedy: str) -> None:
    model, splits = prepare(case, remedy)
    shares, generator = torch.randperm(case.samples["train"]).chunk(CLIENTS), random.Random(case.seed)
    drawn = chain.from_iterable(generator.sample(range(CLIENTS), CLIENTS_PER_ROUND) for _ in count())

    def load_client(number: int) -> Any:
        order = shares[number][torch.randperm(len(shares[number]))]
        return Dataset([tensor[order] for tensor in splits["train"]], user_id=str(number))

    data, module = FederatedDataset(load_client, lambda: next(drawn)), PflModel(model).train()
    rounds = NNAlgorithmParams(
        central_num_iterations=case.rounds,
        evaluation_frequency=case.rounds,
        train_cohort_size=CLIENTS_PER_ROUND,
        val_cohort_size=0,
    )
    asyncio.set_event_loop(asyncio.new_event_loop())  # pfl expects one, which Python no longer makes
    FederatedAveraging().run(
        rounds,
        SimulatedBackend(data, data),
        PyTorchModel(module, torch.optim.SGD, torch.optim.SGD(module.parameters(), lr=1.0)),
        NNTrainHyperParams(local_num_epochs=1, local_learning_rate=case.rates[0], local_batch_size=BATCH_SIZE),
        NNEvalHyperParams(BATCH_SIZE),
    )
    print("validation accuracy", compute_accuracy(model, splits["validation"], remedy))
    write_results(model, splits["test"], remedy)


if __name__ == "__main__":
    federate(read_case(sys.argv[1]), sys.argv[2])
