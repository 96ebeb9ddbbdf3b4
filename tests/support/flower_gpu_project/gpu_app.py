"""A Flower project whose server and clients have state. While the file hold-ROUND exists, its clients wait."""

import os
import time
from pathlib import Path

import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAdam

client = ClientApp()
server = ServerApp()


@client.train()
def train(message, context):
    number = message.content["config"]["server-round"]
    visits = context.state.get("visits", {}).get("count", 0) + 1
    context.state["visits"] = MetricRecord({"count": visits})
    with Path(f"places-{number}").open("a") as places:
        places.write(f"{os.environ.get('NODE')}:{os.environ.get('CUDA_VISIBLE_DEVICES')}\n")
    assert not Path(f"broken-{os.environ.get('CUDA_VISIBLE_DEVICES')}").exists()
    while Path(f"hold-{number}").exists():
        time.sleep(0.1)
    partition = context.node_config["partition-id"]
    (weights,) = message.content["arrays"].to_numpy_ndarrays()
    target = np.random.default_rng(partition).normal(size=weights.shape)
    arrays = ArrayRecord([weights + (target - weights) / visits])
    metrics = MetricRecord({"num-examples": partition + 1})
    return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)


@server.main()
def main(grid, context):
    result = FedAdam(fraction_evaluate=0).start(grid, ArrayRecord([np.zeros(50_000)]), num_rounds=3)
    np.save("final.npy", result.arrays.to_numpy_ndarrays()[0])
