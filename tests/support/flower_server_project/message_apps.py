"""Servers and clients with Flower's Message API, and with messages of their own type."""

import json
import pickle
import sys
import time
from pathlib import Path

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAdam

client = ClientApp()
server = ServerApp()
without_strategy = ServerApp()
own_loop = ServerApp()
polling = ServerApp()
identified = ServerApp()
asynchronous = ServerApp()
traced = ServerApp()


@client.query("count")
def count(message, context):
    time.sleep(message.content.get("config", {}).get("sleep", 0))
    context.state["calls"] = MetricRecord({"count": context.state.get("calls", {}).get("count", 0) + 1})
    return Message(RecordDict({"calls": context.state["calls"]}), reply_to=message)


@client.train()
def train(message, context):
    step = message.content["config"]["lr"] * context.state["calls"]["count"] * np.random.rand(2)
    arrays = ArrayRecord({"w": Array(message.content["arrays"]["w"].numpy() + step)})
    return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}), reply_to=message)


class Asking(FedAdam):
    def configure_train(self, server_round, arrays, config, grid):
        grid.send_and_receive(Message(RecordDict(), node, "query.count") for node in grid.get_node_ids())
        return super().configure_train(server_round, arrays, config, grid)


@server.main()
def train_twice(grid, context):
    arrays = ArrayRecord({"w": Array(np.zeros(2))})
    for _ in range(2):
        strategy = Asking(
            fraction_train=0.5, fraction_evaluate=0, min_available_nodes=context.run_config["min-clients"]
        )
        arrays = strategy.start(
            grid,
            arrays,
            num_rounds=2,
            train_config=ConfigRecord({"lr": 0.1}),
            evaluate_fn=lambda _, arrays: MetricRecord({"sum": float(arrays["w"].numpy().sum())}),
        ).arrays
    np.save("final.npy", arrays["w"].numpy())


@without_strategy.main()
def query(grid, context):
    node = min(grid.get_node_ids())
    replies = grid.send_and_receive([Message(RecordDict(), node, "query.count") for _ in range(5)])
    (unknown,) = grid.send_and_receive([Message(RecordDict(), node, "query.unknown")])
    slow = RecordDict({"config": ConfigRecord({"sleep": 1000})})
    late = grid.send_and_receive([Message(slow, node, "query.count")], timeout=0.1)
    (expired,) = grid.send_and_receive([Message(slow, node, "query.count", ttl=0.1)])
    counts = [reply.content["calls"]["count"] for reply in replies]
    Path("answers.json").write_text(json.dumps([counts, unknown.has_error(), late, expired.has_error()]))


@own_loop.main()
def broadcast(grid, context):
    last = "query.count" if context.run_config["fault"] == "no evaluation" else "evaluate"
    for number, kind in enumerate(["query.count", "train", "train", last]):
        arrays = ArrayRecord({"w": Array(np.full(2, number))})
        content = RecordDict({"arrays": arrays, "config": ConfigRecord({"lr": 0.1})})
        grid.send_and_receive([Message(content, node, kind) for node in grid.get_node_ids()])


@polling.main()
def poll(grid, context):
    while len(grid.get_node_ids()) < 9:
        time.sleep(1)


@client.query("identify")
def identify(message, context):
    Path(f"id-{context.run_id}").touch()
    return Message(RecordDict(), reply_to=message)


@identified.main()
def train_with_id(grid, context):
    Path(f"id-{context.run_id}").touch()
    grid.send_and_receive([Message(RecordDict(), min(grid.get_node_ids()), "query.identify")])
    train_twice(grid, context)


@asynchronous.main()
def push_and_pull(grid, context):
    ids = [*grid.push_messages(Message(RecordDict(), node, "query.count") for node in grid.get_node_ids())]
    counts = []
    while len(counts) < len(ids):
        time.sleep(0.02)
        for reply in grid.pull_messages(ids):
            counts.append(reply.content["calls"]["count"])
            if counts[-1] < 3:
                ids += grid.push_messages([Message(RecordDict(), reply.metadata.src_node_id, "query.count")])
    Path("answers.json").write_text(json.dumps(sorted(counts)))


class Mixin:
    def aggregate_train(self, server_round, replies):
        pickle.dumps(self)
        return super().aggregate_train(server_round, replies)[0], MetricRecord({"mixed": server_round})


class Mixed(Mixin, Asking):
    pass


@traced.main()
def train_with_tracer(grid, context):
    assert sys.gettrace() is None
    sys.settrace(lambda *_: None)
    arrays = ArrayRecord({"w": Array(np.zeros(2))})
    Mixed(fraction_evaluate=0).start(grid, arrays, num_rounds=2, train_config=ConfigRecord({"lr": 0.1}))
