"""`ripieno new`: a project folder with a working task, spec and test."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from shutil import copyfile

from ripieno.orchestrator.cli import templates
from ripieno.orchestrator.errors import BadInput

FILES = Path(templates.__file__).parent
TASKS = {"train": "digits", "federate": "digits", "search": "digits", "merge": "digits", "gpt": "gpt"}
"""Task file of each template. The spec file is named after the template."""

MAKEFILE = """\
run:   ## run {template}.yaml
\tripieno run {template}.yaml

test:  ## check that the model can learn
\tpython -m pytest -q

.PHONY: run test
"""


class FolderExists(BadInput):
    """The folder to create already exists."""

    def __init__(self, folder: str) -> None:
        super().__init__(folder)
        self.folder = folder

    def __str__(self) -> str:
        return f"{self.folder} already exists; choose another name."


def create_project(folder: Path, template: str) -> Mapping[str, str]:
    """Create the project folder and return a description of each file by name. Raises FolderExists."""
    try:
        folder.mkdir(parents=True)
    except FileExistsError:
        raise FolderExists(str(folder)) from None
    copyfile(FILES / f"{TASKS[template]}.py", folder / "task.py")
    copyfile(FILES / f"{template}.yaml", folder / f"{template}.yaml")
    copyfile(FILES / "test_task.py", folder / "test_task.py")
    (folder / "Makefile").write_text(MAKEFILE.format(template=template), encoding="utf-8")
    return {
        "task.py": "an example model and data, to replace with your own",
        f"{template}.yaml": "the spec that configures the run",
        "test_task.py": "a test that the model can learn",
        "Makefile": "`make run` and `make test`",
    }
