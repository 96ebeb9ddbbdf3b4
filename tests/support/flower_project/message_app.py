"""The same clients with Flower's Message API."""

import numpy_app
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

app, without_evaluation = ClientApp(), ClientApp()


def build_arrays():
    return ArrayRecord(numpy_app.build_net().state_dict())


def load_net(message):
    net = numpy_app.build_net()
    net.load_state_dict(message.content["arrays"].to_torch_state_dict())
    return net


@without_evaluation.train()
@app.train()
def train(message, context):
    net = load_net(message)
    config = numpy_app.configure_fit(message.content["config"]["server-round"])
    examples, metrics = numpy_app.train(net, context, config)
    records = {"arrays": ArrayRecord(net.state_dict()), "metrics": MetricRecord({**metrics, "num-examples": examples})}
    return Message(RecordDict(records), reply_to=message)


@app.evaluate()
def evaluate(message, context):
    loss, examples, metrics = numpy_app.evaluate(load_net(message), context, message.content["config"])
    record = MetricRecord({**metrics, "loss": loss, "num-examples": examples})
    return Message(RecordDict({"metrics": record}), reply_to=message)
