"""The client of each sample, for natural federated partitions."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset, Subset

from ripieno.trainers.errors import ClientIdsMissing


def read_client_ids(dataset: Dataset[Any]) -> Tensor:
    """Return each sample's client, int64 [samples]. Clients are numbered from 0 in the order of their names.

    Uses the attribute `clients` (one number or string per sample), else the method `client_of(index)`.

    Raises:
        ClientIdsMissing: The dataset has neither, or not one value per sample.
    """
    if isinstance(dataset, Subset):
        owners = read_client_ids(dataset.dataset)[torch.as_tensor(dataset.indices)].numpy()
        return torch.from_numpy(np.unique(owners, return_inverse=True)[1])
    count = len(dataset)  # type: ignore[arg-type]  # torch's Dataset does not declare __len__
    if hasattr(dataset, "clients"):
        names = np.asarray(dataset.clients)
    elif hasattr(dataset, "client_of"):
        names = np.asarray([dataset.client_of(index) for index in range(count)])
    else:
        raise ClientIdsMissing("the dataset has neither an attribute `clients` nor a method `client_of`")
    if names.shape != (count,):
        raise ClientIdsMissing(f"its `clients` has shape {list(names.shape)} for {count:,} samples")
    return torch.from_numpy(np.unique(names, return_inverse=True)[1])
