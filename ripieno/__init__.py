"""Ripieno's public API. Names are imported on first use, so a spec can be written without torch."""

from __future__ import annotations

import sys
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ripieno._shared.aliases import AliasFinder
from ripieno._shared.lazy_exports import import_export

if TYPE_CHECKING:
    from ripieno import accelerate as accelerate
    from ripieno import data as data
    from ripieno import distributed as distributed
    from ripieno import errors as errors
    from ripieno import extending as extending
    from ripieno import flower as flower
    from ripieno import huggingface as huggingface
    from ripieno import layers as layers
    from ripieno import lightning as lightning
    from ripieno import merging as merging
    from ripieno import results as results
    from ripieno import tune as tune
    from ripieno import typing as typing
    from ripieno._api.merge_function import merge
    from ripieno._api.run_functions import load, replay, resume, run, runs, simulate
    from ripieno._api.searching import SearchResult, search
    from ripieno._api.steering import steer
    from ripieno._shared.run_logging import log_file, log_image, log_metrics, log_params, log_text
    from ripieno.orchestrator.engine.spaces import Choice, Float, Int, Option
    from ripieno.orchestrator.runs.client.controller_client import Client
    from ripieno.orchestrator.runtime.user_code.callback_api import Callback, RunHandle
    from ripieno.orchestrator.search.trials.trial_api import Trial, TrialStopped, get_checkpoint, get_trial, report
    from ripieno.orchestrator.spec import Spec
    from ripieno.trainers import Each, Split, Step, Task, Total, Weighted
    from ripieno.trainers.tasks.federated_client import FederatedClient, get_federated_client

__version__ = "0.7.0"

if sys.platform == "win32":
    _problem = "Ripieno does not run on Windows. Use Linux, WSL 2, or the container that deploy/Dockerfile builds."
    _program = Path(sys.argv[0]).name if sys.argv else ""  # "-m" while `python -m ripieno` imports the package
    raise SystemExit(_problem) if _program in ("ripieno", "ripieno.exe", "-m") else ImportError(_problem)

# A wheel such as pyarrow's would load the system's older C++ runtime first, and conda's torch would then not import.
if Path(sys.base_prefix, "conda-meta").is_dir():
    with suppress(OSError):
        import_module("ctypes").CDLL(f"{sys.base_prefix}/lib/libstdc++.so.6")

# In a checkout the subpackages are symbolic links to the top-level folders. A copy that dropped the links still works.
if not Path(__path__[0], "orchestrator").is_dir():
    __path__.append(str(Path(__path__[0]).resolve().parent))
sys.meta_path.insert(0, AliasFinder)

_EXPORTS = {
    "merge": "ripieno._api.merge_function",
    "Client": "ripieno.orchestrator.runs.client.controller_client",
    "Trial": "ripieno.orchestrator.search.trials.trial_api",
    "TrialStopped": "ripieno.orchestrator.search.trials.trial_api",
    "get_checkpoint": "ripieno.orchestrator.search.trials.trial_api",
    "get_trial": "ripieno.orchestrator.search.trials.trial_api",
    "report": "ripieno.orchestrator.search.trials.trial_api",
    "Choice": "ripieno.orchestrator.engine.spaces",
    "Float": "ripieno.orchestrator.engine.spaces",
    "Int": "ripieno.orchestrator.engine.spaces",
    "Option": "ripieno.orchestrator.engine.spaces",
    "Spec": "ripieno.orchestrator.spec",
    "Callback": "ripieno.orchestrator.runtime.user_code.callback_api",
    "RunHandle": "ripieno.orchestrator.runtime.user_code.callback_api",
    "load": "ripieno._api.run_functions",
    "replay": "ripieno._api.run_functions",
    "resume": "ripieno._api.run_functions",
    "run": "ripieno._api.run_functions",
    "runs": "ripieno._api.run_functions",
    "simulate": "ripieno._api.run_functions",
    "log_file": "ripieno._shared.run_logging",
    "log_image": "ripieno._shared.run_logging",
    "log_metrics": "ripieno._shared.run_logging",
    "log_params": "ripieno._shared.run_logging",
    "log_text": "ripieno._shared.run_logging",
    "steer": "ripieno._api.steering",
    "SearchResult": "ripieno._api.searching",
    "search": "ripieno._api.searching",
    "Each": "ripieno.trainers",
    "Split": "ripieno.trainers",
    "Step": "ripieno.trainers",
    "Task": "ripieno.trainers",
    "Total": "ripieno.trainers",
    "Weighted": "ripieno.trainers",
    "FederatedClient": "ripieno.trainers.tasks.federated_client",
    "get_federated_client": "ripieno.trainers.tasks.federated_client",
}

__all__ = [
    "Callback",
    "Choice",
    "Client",
    "Each",
    "FederatedClient",
    "Float",
    "Int",
    "Option",
    "RunHandle",
    "SearchResult",
    "Spec",
    "Split",
    "Step",
    "Task",
    "Total",
    "Trial",
    "TrialStopped",
    "Weighted",
    "get_checkpoint",
    "get_federated_client",
    "get_trial",
    "load",
    "log_file",
    "log_image",
    "log_metrics",
    "log_params",
    "log_text",
    "merge",
    "replay",
    "report",
    "resume",
    "run",
    "runs",
    "search",
    "simulate",
    "steer",
]

_SUBMODULES = (
    "accelerate",
    "data",
    "distributed",
    "errors",
    "extending",
    "flower",
    "huggingface",
    "layers",
    "lightning",
    "merging",
    "results",
    "tune",
    "typing",
)


if not TYPE_CHECKING:

    def __getattr__(name: str) -> Any:
        return import_module(f"ripieno.{name}") if name in _SUBMODULES else import_export(__name__, _EXPORTS, name)


def __dir__() -> list[str]:
    return __all__
