"""The federation's clients as a Flower app. Flower's simulation and Ripieno both run it unchanged."""

from __future__ import annotations

from typing import Any

import model_and_data
import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from torch.nn.functional import cross_entropy


def build_model() -> Any:
    return model_and_data.model(model_and_data.model_name())


def train(message: Any, context: Any) -> Any:
    torch.set_num_threads(1)
    images, labels = model_and_data.data()
    model = build_model()
    model.load_state_dict(message.content["arrays"].to_torch_state_dict())
    optimizer = torch.optim.SGD(model.parameters(), lr=model_and_data.LEARNING_RATE)
    order = int(context.node_config["partition-id"]) * model_and_data.SAMPLES + torch.randperm(model_and_data.SAMPLES)
    for batch in order.split(model_and_data.BATCH):
        optimizer.zero_grad()
        cross_entropy(model(images[batch]), labels[batch]).backward()
        optimizer.step()
    metrics = MetricRecord({"num-examples": model_and_data.SAMPLES})
    content = RecordDict({"arrays": ArrayRecord(model.state_dict()), "metrics": metrics})
    return Message(content=content, reply_to=message)


app = ClientApp()
app.train()(train)
