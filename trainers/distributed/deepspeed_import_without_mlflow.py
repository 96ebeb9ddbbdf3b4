"""DeepSpeed, imported without MLflow, which only its autotuner uses and which a fork server must not load."""

from __future__ import annotations

import os
import sys

_hidden: dict[str, None] = {} if "mlflow" in sys.modules else {"mlflow": None}
sys.modules.update(_hidden)  # type: ignore[arg-type]  # DeepSpeed treats MLflow as optional
try:
    import deepspeed

    # `initialize` would import this in every rank, for 2 s. It loads torch's compiler, which may initialize CUDA.
    if os.environ.get("DS_ACCELERATOR") == "cpu":
        import deepspeed.runtime.zero.muon.muon_optimizer
finally:
    for _name in _hidden:
        del sys.modules[_name]

__all__ = ["deepspeed"]
