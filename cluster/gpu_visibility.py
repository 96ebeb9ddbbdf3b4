"""The GPUs that a submitted run's processes see. Ray leaves all GPUs visible to a process that reserved none."""

import os

from ripieno.cluster.runtime_environment import ENGINE_VARIABLE

NO_GPUS = {"CUDA_VISIBLE_DEVICES": ""}


def hides_unreserved_gpus() -> bool:
    """Return whether this process is the engine of a submitted run, which shares its nodes with other runs."""
    return ENGINE_VARIABLE in os.environ


def hide_gpus_from_engine() -> None:
    """In a submitted run's engine, hide all GPUs from the callbacks and the dry run. Workers get theirs from Ray."""
    if hides_unreserved_gpus():
        os.environ.update(NO_GPUS)
