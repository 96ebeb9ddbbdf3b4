"""The `conftest.py` of a session of old programs. It runs those in `selected.json`, and writes `results.json`."""

import json
import os
from pathlib import Path

import pytest
from hypothesis import settings

ROOT = Path(__file__).parent

settings.register_profile("programs", deadline=None, max_examples=10, derandomize=True, database=None)
settings.load_profile("programs")

os.environ["XDG_STATE_HOME"] = str(ROOT / "state")
os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
os.environ["FASHION_MNIST"] = str(ROOT / "absent")  # the examples then use small built-in data
os.environ["HF_HUB_OFFLINE"] = "1"
os.environ["MLFLOW_DISABLE_TELEMETRY"] = "true"
os.environ["OMP_NUM_THREADS"] = "1"

results = {}


def pytest_collection_modifyitems(items):
    if (selected := json.loads((ROOT / "selected.json").read_text())) is not None:
        items[:] = [item for item in items if item.nodeid in selected]


def pytest_runtest_setup():
    if (ROOT / "fixed_costs.py").exists():
        import doorways  # noqa: F401 (the modules to patch)
        import fixed_costs

        fixed_costs.patch_imported_modules()


@pytest.fixture(autouse=True)
def _seed_torch():
    import torch

    torch.default_generator.manual_seed(0)


def pytest_runtest_logreport(report):
    result = results.setdefault(report.nodeid, {"seconds": 0.0, "failure": ""})
    result["seconds"] += report.duration
    if not report.passed:
        result["failure"] += report.longreprtext or report.outcome


def pytest_sessionfinish():
    (ROOT / "results.json").write_text(json.dumps(results))
