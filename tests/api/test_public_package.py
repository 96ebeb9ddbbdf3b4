"""The public package, and users' modules whose names clash with its subpackages."""

from __future__ import annotations

import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

import ripieno
from tests.cli.test_commands import SPEC, TASK
from tests.cli.test_commands import ripieno as command

ROOT = Path(__file__).parents[2]


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "line.py").write_text(TASK.replace("from ripieno.trainers", "from ripieno"))
    (tmp_path / "train.yaml").write_text(SPEC)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    sys.modules.pop("line", None)
    return tmp_path


@pytest.mark.parametrize("name", ripieno.__all__)
def test_every_public_name_exists(name: str) -> None:
    assert getattr(ripieno, name).__name__ == name


@pytest.mark.parametrize("module", ["data", "errors", "extending", "layers", "merging", "results", "typing"])
def test_every_public_name_of_the_submodules_exists(module: str) -> None:
    found = import_module(f"ripieno.{module}")
    assert [name for name in found.__all__ if not hasattr(found, name)] == []
    assert not hasattr(found, "unknown")


def test_errors_and_results_of_runs_are_imported_without_torch() -> None:
    program = (
        "import ripieno, sys; ripieno.errors.SpecInvalid, ripieno.errors.RunFailed, ripieno.results.Outcome; "
        "ripieno.extending, ripieno.merging, ripieno.typing; assert not {'torch', 'ray'} & sys.modules.keys()"
    )
    subprocess.run([sys.executable, "-P", "-c", program], check=True)


@pytest.mark.parametrize("own", ["trainers/__init__.py", "trainers/base.py"])
@pytest.mark.slow
def test_a_task_imports_its_own_module_that_is_named_like_one_of_ours(project: Path, own: str) -> None:
    (project / own).parent.mkdir(exist_ok=True)
    (project / own).write_text("WIDTH = 1")
    module = own.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
    task = (ROOT / "tests/compat/compat_task.py").read_text().replace("from trainers", "from ripieno")
    (project / "line.py").write_text(f"{task}\nfrom {module} import WIDTH\nLine = Tiny\n")
    subprocess.run([sys.executable, "-P", "-m", "ripieno", "run", "train.yaml", "--check"], check=True)


@pytest.mark.parametrize(
    "call",
    ["run({'task': 'line:Line', 'train': {'workers': 2}})", "simulate({'task': 'line:Line', 'train': {'workers': 2}})"],
)
def test_a_run_started_while_importing_its_task_is_rejected(project: Path, call: str) -> None:
    text = (project / "line.py").read_text().replace("import Task", "import Task, run, simulate")
    (project / "line.py").write_text(f"{text}\n\n{call}\n")
    code, out, err = command("run", "train.yaml", "--check")
    assert (code, out) == (2, "")
    problem, _ = err.splitlines()
    assert "line:Line" in problem
    assert 'if __name__ == "__main__":' in problem


def test_a_task_in_main_is_rejected_with_the_fix(project: Path) -> None:
    code, _, err = command("run", "train.yaml", "--check", "--set", "task=__main__:Line")
    assert code == 2
    assert "script:Class" in err
