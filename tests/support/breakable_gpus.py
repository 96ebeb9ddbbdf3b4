"""A node whose stand-in GPUs can be broken while it runs. No real GPU can be made to fail."""

from pathlib import Path

from tests.support import standin
from tests.support.standin.device_state import FAULTS


def make_environment(folder):
    """Return the variables of a node that reads its faults from `folder`."""
    Path(folder).mkdir(parents=True, exist_ok=True)
    return {"PYTHONPATH": standin.make_environment()["PYTHONPATH"], FAULTS: str(folder)}


def break_gpus(folder):
    """Have the driver fail to start in every process that has not used it yet."""
    Path(folder, "broken").touch()


def break_gpu(folder, gpu, error="unknown error"):
    """Have every operation fail in a new process that sees this GPU."""
    Path(folder, f"broken-{gpu}").write_text(error)


def repair_gpus(folder):
    for file in Path(folder).glob("broken*"):
        file.unlink()
