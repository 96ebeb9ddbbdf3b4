"""Windows is rejected before any import that would fail there, and macOS is a client only."""

import os
import subprocess
import sys
from pathlib import Path

import pytest


def run_on(platform, code):
    hide_posix = "sys.modules.update(fcntl=None, resource=None, pwd=None)"
    script = f"import runpy, sys; sys.platform = {platform!r}; {hide_posix}\n{code}"
    return subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=False)


@pytest.mark.parametrize("program", ["-m", str(Path("bin", "ripieno")), "ripieno.exe"])
def test_the_command_prints_a_one_line_error(program):
    done = run_on("win32", f"sys.argv = [{program!r}]; runpy.run_module('ripieno', run_name='__main__')")
    (line,) = done.stderr.splitlines()
    assert done.returncode == 1
    assert all(word in line for word in ("Windows", "Linux", "WSL", "container"))


def test_an_import_raises_import_error():
    done = run_on("win32", "try: import ripieno.data\nexcept ImportError as error: print(error)")
    assert "Linux" in done.stdout


def run_on_macos(folder, *words):
    path = str(Path(__file__).parents[1] / "support" / "macos")
    environment = {**os.environ, "PYTHONPATH": path, "PYTHONHASHSEED": "0"}
    return subprocess.run([sys.executable, *words], cwd=folder, env=environment, capture_output=True, text=True)


@pytest.mark.slow
@pytest.mark.parametrize("words", ["run -- true", "resume a", "controller --local", "export a b", "replay a"])
def test_macos_refuses_to_execute_runs(tmp_path, words):
    done = run_on_macos(tmp_path, "-m", "ripieno", *words.split())
    assert (done.returncode, len(done.stderr.splitlines())) == (2, 1), done.stderr
    assert "RIPIENO_ACCESS" in done.stderr
    assert not any(tmp_path.iterdir())


@pytest.mark.slow
@pytest.mark.parametrize("words", ["list", "doctor", "explain quorum", "new mine"])
def test_macos_runs_commands_that_need_no_workers(tmp_path, words):
    done = run_on_macos(tmp_path, "-m", "ripieno", *words.split())
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_the_python_api_refuses_to_execute_runs_on_macos(tmp_path):
    code = "import ripieno\ntry: ripieno.run({})\nexcept ripieno.errors.BadInput as error: print(error)"
    assert "Linux" in run_on_macos(tmp_path, "-c", code).stdout
