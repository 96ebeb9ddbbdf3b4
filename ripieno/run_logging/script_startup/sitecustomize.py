"""Adapts MLflow once a command's script imports it, and then runs the `sitecustomize` that this one hides."""

import sys
from importlib import import_module
from importlib.machinery import PathFinder
from importlib.util import module_from_spec
from os.path import dirname


def _start() -> None:
    import_module("ripieno_import_hook").call_after_import("mlflow", import_module("ripieno_script_mlflow").install)
    sys.path[:] = [folder for folder in sys.path if folder != dirname(__file__)]  # noqa: PTH120  # imports less
    spec = PathFinder.find_spec(__name__)
    if spec is not None and spec.loader is not None:
        sys.modules[__name__] = module_from_spec(spec)
        spec.loader.exec_module(sys.modules[__name__])


if __name__ == "sitecustomize":
    _start()
