"""`python ray_worker_setup.py SCRIPT ARGUMENTS…`: a replacement for Ray's `setup_worker.py`.

Ray's script imports Ray, sets up a runtime environment and re-executes Python, which takes a second. Our actors need no
runtime environment, and their modules are imported here in advance.
"""

import runpy
import sys
from importlib import import_module
from pathlib import Path

RUNTIME_ENV_FLAGS = ("--language=", "--serialized-runtime-env-context=")

if __name__ == "__main__":
    sys.argv = [argument for argument in sys.argv[1:] if not argument.startswith(RUNTIME_ENV_FLAGS)]
    sys.path[0] = str(Path(__file__).parents[3])  # modules in this folder would shadow standard ones
    with import_module("ripieno._shared.paused_gc").pause_gc():
        import_module("ripieno.cluster.launchers.ray_launcher")
    sys.path[0] = str(Path(sys.argv[0]).parent)  # as Ray sets it
    runpy.run_path(sys.argv[0], run_name="__main__")
