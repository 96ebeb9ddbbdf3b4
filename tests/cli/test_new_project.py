"""`ripieno new` creates a working project, and a task file alone is enough to train."""

from __future__ import annotations

import runpy
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
import yaml
from torch.utils.data import default_collate

from ripieno import Split
from ripieno.orchestrator.cli.new_project import TASKS, create_project, list_specs
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight import check
from tests.cli.test_commands import ripieno
from tests.support.digits_runs import open_inline_pool

LESS = {
    "train": ["train.epochs=1"],
    "table": ["train.epochs=1"],
    "federate": ["federate.rounds=1"],
    "search": ["search.trials=3", "search.epochs=1", "search.confirm=null"],
    "merge": ["merge.parents.epochs=1"],
    "gpt": ["train.epochs=0.05", "train.evaluate_every.epochs=0.05"],
}
"""Overrides that shorten a template's run to a second."""


@pytest.fixture
def project_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """An empty user folder with its own task module."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    sys.modules.pop("task", None)
    yield tmp_path
    sys.modules.pop("task", None)


@pytest.mark.parametrize("template", [pytest.param(name, marks=[pytest.mark.slow] * (name == "gpt")) for name in TASKS])
@pytest.mark.slow
def test_a_new_project_passes_its_own_test_and_runs(project_folder: Path, template: str) -> None:
    folder = project_folder / "mine"
    files = create_project(folder, template)
    assert sorted(files) == sorted(file.name for file in folder.iterdir())
    sys.path.insert(0, str(folder))
    (test,) = (test for name, test in runpy.run_path(str(folder / "test_task.py")).items() if name.startswith("test_"))
    test()
    spec = check(
        folder / list_specs(template)[0], [*LESS[template], "tracking.enabled=false", f"state={project_folder}"]
    )
    assert start(spec, open_pool=open_inline_pool).metrics["test_loss"] < 10


def test_no_file_is_overwritten(project_folder: Path) -> None:
    assert ripieno("new", "mine")[0] == 0
    (project_folder / "mine" / "task.py").write_text("")
    before = {file: file.read_text() for file in (project_folder / "mine").iterdir()}
    code, _, errors = ripieno("new", "mine", "--template", "gpt")
    assert (code, errors.startswith("mine already exists")) == (2, True)
    assert {file: file.read_text() for file in (project_folder / "mine").iterdir()} == before


def test_a_task_file_alone_trains_and_the_spec_is_printed(project_folder: Path) -> None:
    create_project(project_folder / "mine", "merge")
    code, out, _ = ripieno("run", "mine/task.py", "--check", "--set", "train.epochs=2", "--state", "there")
    assert code == 0
    spec = yaml.safe_load(out.partition("\n\n")[0])
    assert Path(spec["state"]).name == "there"
    assert spec["task"] == "task:MyTask"
    assert spec["train"]["epochs"] == 2
    assert check(spec).train == check({**spec, "seed": 1}).train


def test_a_task_in_a_package_is_imported_as_one(project_folder: Path) -> None:
    create_project(project_folder / "lab", "train")
    (project_folder / "lab" / "__init__.py").write_text("")
    (project_folder / "lab" / "other.py").write_text(
        "from .task import MyTask\nclass Mine(MyTask):\n  def data(self, split): return super().data(split)\n"
    )
    code, out, _ = ripieno("run", "lab/other.py", "--check")
    assert (code, out.splitlines()[1]) == (0, "task: lab.other:Mine")


@pytest.mark.usefixtures("project_folder")
@pytest.mark.parametrize(
    ("code", "message"),
    [
        ("class A(X):\n  def data(self): ...\nclass B(A):\n  def data(self): ...", "ripieno run task.py:B"),
        ("class Net(Module): ...", "`data`"),
        ("class", "invalid syntax"),
    ],
)
def test_a_file_with_no_task_or_several_prints_the_fix(code: str, message: str) -> None:
    Path("task.py").write_text(code)
    status, _, errors = ripieno("run", "task.py")
    assert status == 2
    assert message in errors


@pytest.mark.parametrize(
    "labels", [("oak", "ash", "elm"), (7, 3, 5), (True, False, False)], ids=["names", "numbers", "booleans"]
)
def test_the_table_template_takes_another_file(project_folder: Path, labels: tuple) -> None:
    create_project(folder := project_folder / "mine", "table")
    rows = [f"{labels[row % 3]};{row % 2 or ''};{row},5;1" for row in range(50)]
    (folder / "data.csv").write_text("\r\n".join(["diagnosis;id;height;constant", *rows]), encoding="utf-8-sig")
    task = runpy.run_path(str(folder / "task.py"))["MyTask"]()
    splits = [task.data(split) for split in Split]
    assert sorted(row for split in splits for row in split.indices) == [*range(50)]
    inputs, targets = default_collate(splits[0].__getitems__([*range(30)]))
    heights = torch.tensor(splits[0].indices) + 0.5
    torch.testing.assert_close(inputs, torch.stack([(heights - heights.mean()) / heights.std(), 0 * heights], 1))
    assert targets.tolist() == [sorted(set(labels)).index(labels[row % 3]) for row in splits[0].indices]
    assert task.model()(inputs).shape == (30, len(set(labels)))
