"""mypy in a user's project, with Ripieno installed as `make install` does."""

import json
import subprocess
import sys
from importlib.metadata import version

import pytest

import ripieno

pytestmark = pytest.mark.integration


PROGRAM = """\
import ripieno
from ripieno import Float
from ripieno import Flaot
from ripieno.errors import BadInptu
error: type[Exception] = ripieno.errors.BadInput
version: int = ripieno.__version__
"""
# Following the imports into PyTorch and the other libraries would take a minute.
SETTINGS = """\
[mypy]
follow_imports = skip
[mypy-ripieno,ripieno.errors]
follow_imports = normal
"""


def test_mypy_finds_the_package_and_rejects_misspelled_imports(tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    (tmp_path / "mypy.ini").write_text(SETTINGS)
    command = [sys.executable, "-E", "-m", "mypy", "--output=json", "program.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    errors = [(error["line"], error["code"]) for error in map(json.loads, done.stdout.splitlines())]
    assert errors == [(3, "attr-defined"), (4, "attr-defined"), (6, "assignment")], done


def test_the_version_is_that_of_the_installed_package():
    assert ripieno.__version__ == version("ripieno")
