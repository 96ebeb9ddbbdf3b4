"""Other operating systems are rejected before any import that would fail there."""

import subprocess
import sys
from pathlib import Path

import pytest


def run_on(platform, code):
    hide_posix = "sys.modules.update(fcntl=None, resource=None, pwd=None)"
    script = f"import runpy, sys; sys.platform = {platform!r}; {hide_posix}\n{code}"
    return subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=False)


@pytest.mark.parametrize(("platform", "name"), [("darwin", "macOS"), ("win32", "Windows")])
@pytest.mark.parametrize("program", ["-m", str(Path("bin", "ripieno")), "ripieno.exe"])
def test_the_command_prints_a_one_line_error(platform, name, program):
    done = run_on(platform, f"sys.argv = [{program!r}]; runpy.run_module('ripieno', run_name='__main__')")
    (line,) = done.stderr.splitlines()
    assert done.returncode == 1
    assert all(word in line for word in (name, "Linux", "WSL", "container"))


def test_an_import_raises_import_error():
    done = run_on("darwin", "try: import ripieno.data\nexcept ImportError as error: print(error)")
    assert "Linux" in done.stdout
