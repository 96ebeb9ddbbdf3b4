"""User code that changes the working directory does not affect the caller."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.runtime.user_code.working_directory import isolate_user_code
from ripieno.orchestrator.spec import SpecInvalid
from tests.support.digits_runs import StopAfter, digits_spec, open_inline_pool

TASK = """
import os
from pathlib import Path

os.chdir(Path(__file__).parent)  # as many do, to find their files

from tests.support.digits_task import Digits

class Mine(Digits):
    def data(self, split):
        Path("here.txt").read_text()
        return super().data(split)
"""


@pytest.fixture
def other_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    (folder := tmp_path / "elsewhere").mkdir()
    return folder


def test_user_code_keeps_its_own_working_directory_between_calls(other_folder: Path) -> None:
    ours = Path.cwd()
    with isolate_user_code():
        os.chdir(other_folder)
    assert Path.cwd() == ours
    with isolate_user_code():
        assert Path.cwd() == other_folder
        other_folder.rmdir()
    assert Path.cwd() == ours
    with isolate_user_code():
        assert Path.cwd() == ours


@pytest.mark.parametrize("wish", [SystemExit("enough"), GeneratorExit("enough")])
def test_base_exceptions_become_ordinary_exceptions(other_folder: Path, wish: BaseException) -> None:
    with pytest.raises(RuntimeError, match=f"{type(wish).__name__}: enough"), isolate_user_code():
        raise wish
    with pytest.raises(RuntimeError, match=r"ProcessExit: os\._exit\(3\) was called"), isolate_user_code():
        os._exit(3)


def test_the_run_folder_is_unaffected_by_a_task_that_changes_directory(
    other_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (other_folder / "wandering.py").write_text(TASK)
    (other_folder / "here.txt").touch()
    monkeypatch.syspath_prepend(str(other_folder))
    spec = digits_spec(Path("runs"), epochs=1).model_dump(mode="json") | {"task": "wandering:Mine", "storage": "copy"}
    ours, stop = Path.cwd(), StopAfter(10)
    stopped = start(check(spec), open_pool=open_inline_pool, name="run", observers=[stop], stop=stop)
    del sys.modules["wandering"]
    assert resume(stopped.folder, open_pool=open_inline_pool).outcome == "done"
    assert replay(stopped.folder).same
    assert Path.cwd() == ours
    assert {path.name for path in ours.iterdir()} == {"elsewhere", "runs", "copy"}
    assert {path.name for path in other_folder.iterdir()} - {"__pycache__"} == {"here.txt", "wandering.py"}


@pytest.mark.parametrize("where", ["import", "__init__", "data", "model", "loss", "metrics"])
def test_code_that_exits_during_validation_is_named(
    where: str, other_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lines = ["from tests.support.invalid_tasks import Good", "import os", "class Leaves(Good):"]
    lines.append("    os._exit(3)" if where == "import" else f"    def {where}(self, *_, **__): os._exit(3)")
    (other_folder / f"leaves_{where}.py").write_text("\n".join(lines))
    monkeypatch.syspath_prepend(str(other_folder))
    with pytest.raises(SpecInvalid) as raised:
        check({"task": f"leaves_{where}:Leaves", "train": {"workers": 1}})
    assert f"ProcessExit: os._exit(3) was called ({other_folder}/leaves_{where}.py:4)" in str(raised.value)
