"""The partition of the training data among simulated clients, computed early to validate and report it."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
import torch

from ripieno.trainers.data.class_labels import read_classes
from ripieno.trainers.data.client_partition import Dirichlet, Natural, Partition, Shards, count_client_labels
from ripieno.trainers.errors import LabelsMissing
from ripieno.trainers.operations.operation_interface import Json, Outputs
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.worker_context import Context


class PartitionParams(msgspec.Struct, frozen=True):
    """The partition, and whether to report each listed client's size as a metric."""

    partition: Partition
    sizes: bool = False
    may_be_empty: bool = False  # the clients may load their own data


MAX_LISTED_CLIENTS = 10_000
"""Maximum number of clients in the output."""


def describe_partition(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Output "partition", which describes the first `MAX_LISTED_CLIENTS` clients.

    It holds their concatenated "indices" and their "sizes" and, for labeled data, "labels" [classes] and "histogram"
    [clients, classes].

    Metrics: clients, smallest and largest (samples per listed client) and, with `sizes`, samples.<number>.

    Raises:
        PartitionImpossible, LabelsMissing.
    """
    request = msgspec.convert(params, PartitionParams)
    if request.may_be_empty and not context.samples(Split.TRAIN):
        return {"partition": {}}, {}
    clients = context.clients(request.partition)
    parts = [clients[number] for number in range(min(len(clients), MAX_LISTED_CLIENTS))]
    sizes = torch.tensor([len(part) for part in parts])
    value = {"indices": torch.cat(parts), "sizes": sizes}
    try:
        labels = _read_labels(request.partition, context)
        value |= {"labels": torch.unique(labels), "histogram": count_client_labels(parts, labels)}
    except LabelsMissing:
        pass
    metrics = {"clients": len(clients), "smallest": int(sizes.min()), "largest": int(sizes.max())}
    if request.sizes:
        metrics |= {f"samples.{number}": size for number, size in enumerate(sizes.tolist())}
    return {"partition": value}, {name: float(metric) for name, metric in metrics.items()}


def _read_labels(partition: Partition, context: Context) -> torch.Tensor:
    """Return the training labels. Those of mappings take a pass over the data, so few partitions read them."""
    is_named = isinstance(partition, Natural) and partition.by
    if is_named or (isinstance(partition, Dirichlet | Shards) and not partition.by):
        return read_classes(context.dataset(Split.TRAIN), read_class=context.task._read_class)
    return context.labels(Split.TRAIN)
