"""Execution of a test marked `standin` in a child process that has the device."""

from __future__ import annotations

import ast
import inspect
import pickle
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from types import ModuleType

import pytest
from _pytest.assertion.rewrite import rewrite_asserts
from ray import cloudpickle

from tests.support.standin.processes import make_environment, start_process

SKIPPED = 77


def run_test_in_child(test: pytest.Function, marker: pytest.Mark) -> None:
    """Run the test function and report its outcome as this process's. Its output is printed."""
    arguments = {name: test.funcargs[name] for name in inspect.signature(test.obj).parameters}
    with TemporaryDirectory() as scratch:
        call = Path(scratch, "call")
        with call.open("wb") as file:
            pickle.dump((test.module.__name__, str(test.path), test.originalname), file)
            cloudpickle.dump(arguments, file)
        environment = make_environment(**marker.kwargs)
        with start_process(f"{__name__}:call_test", str(call), Path(scratch, "out"), Path.cwd(), environment) as child:
            status, output = child.wait(), child.read_output()
    if status == SKIPPED:
        pytest.skip(output)
    if status:
        pytest.fail(f"{output}\nexit status {status}", pytrace=False)
    print(output)


def call_test(call: str) -> None:
    """In the child: load the test's module with pytest's assertion messages, and call the test."""
    import torch

    with Path(call).open("rb") as file:
        name, path, function = pickle.load(file)
        tree = ast.parse(source := Path(path).read_bytes())
        rewrite_asserts(tree, source, path)
        module = sys.modules[name] = ModuleType(name)
        module.__file__ = path
        exec(compile(tree, path, "exec"), vars(module))
        arguments = pickle.load(file)  # may refer to classes of the module
    torch.manual_seed(0)
    try:
        getattr(module, function)(**arguments)
    except pytest.skip.Exception as skipped:
        print(skipped.msg)
        sys.exit(SKIPPED)
