"""The labels that say where a worker runs."""

import os
from socket import gethostname

from ripieno.orchestrator.core.event_and_action_types import GPUS, HOST


def describe_host() -> dict[str, str]:
    """Return the labels with this process's host and GPUs."""
    labels = {HOST: gethostname()}
    if gpus := os.environ.get("CUDA_VISIBLE_DEVICES"):
        labels[GPUS] = gpus
    return labels
