"""MOON (Li et al. 2021, arXiv:2103.16257): features move toward the global model's, and away from the client's last."""

from typing import Any

import torch
from torch import Tensor
from torch.func import functional_call
from torch.nn.functional import cosine_similarity, cross_entropy

from examples.federated.task import Digits
from ripieno import Step, get_federated_client

WEIGHT, TEMPERATURE = 1.0, 0.5  # the paper's μ and τ


class Moon(Digits):
    def loss(self, model: Any, batch: Any) -> Tensor:
        inputs, labels = batch
        features, client = model.encoder(inputs), get_federated_client()
        loss = cross_entropy(model.head(features), labels)
        if not (model.training and client and client.previous_state):
            return loss
        received = {name: client.start_weights[f"encoder.{name}"] for name in client.previous_state}
        others = [
            functional_call(model.encoder, dict(weights), inputs) for weights in (received, client.previous_state)
        ]
        similarities = torch.stack([cosine_similarity(features, other) for other in others], dim=1)
        return loss + WEIGHT * cross_entropy(similarities / TEMPERATURE, torch.zeros_like(labels))

    def after_step(self, model: Any, step: Step) -> None:
        if client := get_federated_client():
            client.state.update(model.encoder.state_dict())  # copied once, after the last step
