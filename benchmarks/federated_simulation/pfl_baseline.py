"""The federation in pfl-research under torchrun. Each process trains its share of every cohort."""

from __future__ import annotations

from typing import Any

import model_and_data
import numpy as np
import torch
from pfl.aggregate.simulate import SimulatedBackend
from pfl.algorithm.base import NNAlgorithmParams
from pfl.algorithm.federated_averaging import FederatedAveraging
from pfl.data.dataset import Dataset
from pfl.data.federated_dataset import FederatedDataset
from pfl.data.sampling import get_user_sampler
from pfl.hyperparam.base import NNEvalHyperParams, NNTrainHyperParams
from pfl.internal.ops import pytorch_ops
from pfl.metrics import Metrics, Weighted
from pfl.model.pytorch import PyTorchModel
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

NEVER = 10**9


class RoundPrinter:
    """A pfl callback that prints the end of each round."""

    def on_train_begin(self, *, model: Any) -> Any:
        return Metrics()

    def after_central_iteration(self, metrics: Any, model: Any, *, central_iteration: int) -> tuple[bool, Any]:
        if pytorch_ops.distributed.global_rank == 0:
            print(f'{{"round": {central_iteration + 1}}}', flush=True)
        return False, Metrics()

    def on_train_end(self, *, model: Any) -> None:
        pass


class PflModel(nn.Module):
    """The model with the interface that pfl requires."""

    def __init__(self) -> None:
        super().__init__()
        self.model = model_and_data.model(model_and_data.model_name())

    def loss(self, images: Tensor, labels: Tensor) -> Tensor:
        return cross_entropy(self.model(images), labels)

    def metrics(self, images: Tensor, labels: Tensor) -> dict[str, Any]:
        return {"loss": Weighted(0.0, len(labels))}


def main() -> None:
    torch.set_num_threads(1)
    np.random.seed(0)
    torch.manual_seed(0)
    images, labels = model_and_data.data()

    def client(number: int) -> Any:
        order = number * model_and_data.SAMPLES + torch.randperm(model_and_data.SAMPLES)
        return Dataset([images[order], labels[order]], user_id=str(number))

    data = FederatedDataset(client, get_user_sampler("minimize_reuse", list(range(model_and_data.CLIENTS))))
    module = PflModel()
    model = PyTorchModel(module, torch.optim.SGD, torch.optim.SGD(module.parameters(), lr=1.0))
    settings = NNAlgorithmParams(
        central_num_iterations=model_and_data.rounds(),
        evaluation_frequency=NEVER,
        train_cohort_size=model_and_data.clients_per_round(),
        val_cohort_size=0,
    )
    training = NNTrainHyperParams(
        local_num_epochs=1, local_learning_rate=model_and_data.LEARNING_RATE, local_batch_size=model_and_data.BATCH
    )
    evaluation = NNEvalHyperParams(model_and_data.BATCH)
    FederatedAveraging().run(settings, SimulatedBackend(data, data), model, training, evaluation, [RoundPrinter()])


if __name__ == "__main__":
    main()
