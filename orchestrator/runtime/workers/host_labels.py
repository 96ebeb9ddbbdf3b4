"""The labels that say where a worker runs."""

from socket import gethostname

from ripieno.cluster.gpu_visibility import read_visible_gpus
from ripieno.orchestrator.engine.core.messages import GPUS, HOST


def describe_host() -> dict[str, str]:
    """Return the labels with this process's host and GPUs."""
    labels = {HOST: gethostname()}
    if gpus := read_visible_gpus():
        labels[GPUS] = ",".join(gpus)
    return labels
