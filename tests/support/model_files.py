"""Reading of saved models."""

from pathlib import Path

from ripieno.trainers import Tensors
from ripieno.trainers.merging import open_source


def load_model_tensors(path: Path) -> Tensors:
    """Load all tensors of a file or a folder of shards."""
    source = open_source(str(path), path)
    return {name: source.tensor(name) for name in source.headers}
