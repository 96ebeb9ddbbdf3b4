"""A pytest session that runs a folder of a release's programs, with the current code or with that release."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.ray_environment import make_ray_home

HERE = Path(__file__).parent
DOCUMENTS = "test_documents.py"
EXAMPLE = f"{DOCUMENTS}::test_example_"
"""The start of the IDs of examples. They are whole programs, so they need no recording."""
HELPERS = ("digits_runs.py", "fixed_costs.py")


def run_programs(folder, names=None, *options, release=None):
    """Run programs, and return the seconds and the failure of each. The failure of one that passed is "".

    Args:
        names: Their IDs. Default: all.
        options: For pytest.
        release: A `Release` to run them with. The folder must then have that release's `doorways`.
    """
    shutil.copy(HERE / "session_settings.py", folder / "conftest.py")
    shutil.copy(HERE / "document_programs.py", folder / DOCUMENTS)
    (folder / "pytest.ini").write_text("[pytest]\npythonpath = .\naddopts = --import-mode=importlib\n")
    (folder / "selected.json").write_text(json.dumps(names))
    python, environment = (release.python, release.environment) if release else (sys.executable, use_current(folder))
    files = sorted({name.partition("::")[0] for name in names or ()})
    options = ["-q", "--tb=short", "--continue-on-collection-errors", f"--basetemp={folder}-tmp", *options]
    command = [python, "-m", "pytest", *options, *files]
    session = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    assert session.returncode in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED), session.stdout + session.stderr
    did_not_run = {"seconds": 0.0, "failure": f"did not run:\n{session.stdout[-3000:]}"}
    return dict.fromkeys(names or (), did_not_run) | json.loads((folder / "results.json").read_text())


def use_current(folder):
    """Add the current code's `doorways` to a folder, and return the environment of its session."""
    for file in (HERE / "doorways.py", *(HERE.parents[1] / "support" / name for name in HELPERS)):
        shutil.copy(file, folder)
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_", "RAY_"))}
    return environment | make_ray_home(folder) | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
