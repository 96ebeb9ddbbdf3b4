"""The code whose state the audit and the search for generators leave out. Everything else counts."""

from __future__ import annotations

import linecache
import re
import sys
from functools import cache
from importlib.metadata import Distribution
from pathlib import Path
from types import MemberDescriptorType
from typing import Any

from torch import nn

from ripieno.orchestrator.scripts.script_lines import LIBRARIES, is_installed

RUNNERS = """
    ripieno ray deepspeed accelerate transformers tokenizers peft trl lightning lightning_fabric pytorch_lightning
    torch.distributed torch.nn.parallel torch._dynamo torch._inductor torch.autograd torch.cuda
    torch._C._distributed_c10d hydra click typer fire absl submitit IPython
"""
"""They run the script, and save their own state if it has any."""

REPORTERS = """
    logging loguru tqdm rich mlflow wandb tensorboard tensorboardX torch.utils.tensorboard comet_ml neptune clearml
    swanlab aim matplotlib torch.profiler psutil
"""
"""Loggers and progress bars, whose state does not affect training."""

PLUMBING = """
    abc _abc asyncio concurrent contextlib importlib _frozen_importlib _frozen_importlib_external os re selectors signal
    socket ssl subprocess tempfile threading typing warnings weakref _weakrefset multiprocessing.connection
    multiprocessing.context multiprocessing.pool multiprocessing.process multiprocessing.queues
    multiprocessing.synchronize datasets pyarrow
"""
"""Handles, and tables that cannot be changed."""

PASSED_OVER = frozenset((RUNNERS + REPORTERS + PLUMBING).split())
TOOLS = ("transformers.data", "transformers.optimization", "peft.tuners.adalora", "torch.cuda.amp",
         "torch.distributed.algorithms")  # fmt: skip
"""The runners' parts whose objects a script makes itself, such as a collator or PowerSGD's state. They count."""

GLOBAL_DRAWERS = frozenset({"torch", "numpy", "scipy", "pandas", "sklearn", "sympy", "mpmath", "networkx"})
"""Large libraries whose own generators, if they have any, do not reach a training's data."""

ASSIGNMENT = re.compile(r"\bself\.(\w+)(?::[^=\n]+)? = ")
MODULE_ATTRIBUTES = frozenset({*vars(nn.Module()), "_compiled_call_impl"})


@cache
def is_passed_over(module: str) -> bool:
    if module.startswith(TOOLS):
        return False
    parts = module.split(".")
    return module.startswith("ripieno_") or any(".".join(parts[:end]) in PASSED_OVER for end in (1, 2, 3))


@cache
def is_users(module: str) -> bool:
    """Return whether a module is the user's code, and not an installed library."""
    if module.partition(".")[0] in LIBRARIES or is_passed_over(module):
        return False
    file = getattr(sys.modules.get(module), "__dict__", {}).get("__file__")
    return module == "__main__" or (isinstance(file, str) and not is_installed(file) and not _is_listed(module, file))


def may_keep_generators(module: str) -> bool:
    """Return whether a module is an installed library whose random generators are saved."""
    package = module.partition(".")[0]
    if package in GLOBAL_DRAWERS or package in sys.stdlib_module_names or module not in sys.modules:
        return False
    return not (is_passed_over(module) or is_users(module))


def _is_listed(module: str, file: str) -> bool:
    """Return whether an installer has put a module's file elsewhere, as `pip install --target` does."""
    path = Path(file).absolute()
    depth = min(module.count(".") + (path.name == "__init__.py"), len(path.parents) - 1)
    return path.relative_to(path.parents[depth]) in _list_installed_files(path.parents[depth])


@cache
def _list_installed_files(folder: Path) -> set[Path]:
    found = (Distribution.at(place) for place in folder.glob("*.dist-info"))
    return {Path(file) for distribution in found for file in distribution.files or ()}


@cache
def list_inherited_attributes(kind: type) -> frozenset[str]:
    """Return the attributes that belong to base classes which are passed over."""
    names = set(MODULE_ATTRIBUTES if issubclass(kind, nn.Module) else ())
    for base in kind.__mro__:
        if is_passed_over(str(base.__module__)):
            names |= _list_assigned(str(base.__module__))
    return frozenset(names)


@cache
def list_slots(kind: type) -> list[tuple[str, Any]]:
    items = (item for base in kind.__mro__ if "__slots__" in vars(base) for item in vars(base).items())
    return [(name, item) for name, item in items if type(item) is MemberDescriptorType]


@cache
def _list_assigned(module: str) -> set[str]:
    file = getattr(sys.modules.get(module), "__file__", None) or ""
    return set(ASSIGNMENT.findall("".join(linecache.getlines(file))))
