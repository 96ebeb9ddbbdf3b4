"""`ripieno new`: a project folder with a working task, spec and test."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from shutil import copyfile

from ripieno.orchestrator.cli import templates
from ripieno.orchestrator.errors import BadInput

FILES = Path(templates.__file__).parent
TASKS = {"train": "digits", "table": "table", "federate": "digits", "search": "digits", "merge": "digits", "gpt": "gpt"}
"""Task file of each template."""

NEW_ROWS = 19
"""The rows of the table's example that are kept for a prediction."""

MAKEFILE = """\
run:   ## run {spec}
\tripieno run {spec}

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


def list_specs(template: str) -> list[str]:
    """Return a template's spec files, with the one to run first at the start."""
    return ["train.yaml", "search.yaml"] if template == "table" else [f"{template}.yaml"]


def create_project(folder: Path, template: str) -> Mapping[str, str]:
    """Create the project folder and return a description of each file by name. Raises FolderExists."""
    try:
        folder.mkdir(parents=True)
    except FileExistsError:
        raise FolderExists(str(folder)) from None
    specs = list_specs(template)
    copyfile(FILES / f"{TASKS[template]}.py", folder / "task.py")
    for name in (*specs, "test_task.py"):
        copyfile(FILES / name, folder / name)
    (folder / "Makefile").write_text(MAKEFILE.format(spec=specs[0]), encoding="utf-8")
    return {
        "task.py": "an example model and data, to replace with your own",
        **(_write_tables(folder) if template == "table" else {}),
        **dict.fromkeys(specs, "the spec that configures a run"),
        "test_task.py": "a test that the model can learn",
        "Makefile": "`make run` and `make test`",
    }


def _write_tables(folder: Path) -> Mapping[str, str]:
    """Write the Wisconsin Diagnostic Breast Cancer data (Wolberg, Street and Mangasarian), which scikit-learn ships."""
    from sklearn.datasets import load_breast_cancer

    tumors = load_breast_cancer(as_frame=True)
    table = tumors.data.assign(diagnosis=tumors.target_names[tumors.target]).rename_axis("id")
    table[:-NEW_ROWS].to_csv(folder / "data.csv")
    table[-NEW_ROWS:].drop(columns="diagnosis").to_csv(folder / "new.csv")
    return {
        "data.csv": "measurements of tumors, from the Wisconsin Diagnostic Breast Cancer data",
        "new.csv": "more of them without a diagnosis, for `ripieno predict`",
    }
