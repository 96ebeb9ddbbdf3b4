"""The time and disk space that a run's copy of its code adds, beside `shutil.copytree` of the same files.

The project is a Git repository with 2,000 source files of 8 kB, and 20,000 ignored files of data. The time covers all
that a start waits for: the copy before the checks, storing it in the run's folder, and opening it in the dry run and
in a worker.
"""

from __future__ import annotations

import random
import shutil
import subprocess
import time
from contextlib import chdir
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.harness import Report, describe_range
from ripieno._shared.code_importer import CodeCopy, SourceFiles
from ripieno.orchestrator.engine.storage.code_copies import list_versions
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.runtime.user_code.kept_code import freeze_code, keep_new_code

PACKAGES = 100
MODULES = 20
FILE_BYTES = 8000
DATA_FILES = 20_000


def measure(*, quick: bool) -> Report:
    runs = 5 if quick else 100
    report = Report("start_up", {"quick": quick, "runs": runs, "source files": PACKAGES * MODULES})
    systems = {"Ripieno": _keep_code, "copytree": _copy_tree}
    times_s: dict[str, list[float]] = {name: [] for name in systems}
    with TemporaryDirectory() as temporary, chdir(_write_project(Path(temporary, "project"))):
        for number in range(runs):
            for name, copy in systems.items():
                folder = Path(temporary, name, f"r-{number}")
                folder.mkdir(parents=True)
                began_s = time.perf_counter()
                copy(folder)
                times_s[name].append(time.perf_counter() - began_s)
        for name in systems:
            size_bytes = int(subprocess.check_output(["du", "-sb", Path(temporary, name)]).split()[0])
            copies = size_bytes / (PACKAGES * MODULES * FILE_BYTES)
            report.rows.append({"copied by": name, **describe_range("copy, s", times_s[name]), "copies": copies})
    return report


def _keep_code(folder: Path) -> None:
    with freeze_code(), keep_new_code(files := RunFolder(folder)):
        for _ in ("dry run", "worker"):
            SourceFiles(CodeCopy.read(list_versions(files.code)[-1]))


def _copy_tree(folder: Path) -> None:
    shutil.copytree(".", folder / "code", ignore=shutil.ignore_patterns(".git", "data"))


def _write_project(folder: Path) -> Path:
    draw = random.Random(0)
    names = [f"project/part{package}/module{module}.py" for package in range(PACKAGES) for module in range(MODULES)]
    files = {name: f"#{draw.randbytes(FILE_BYTES // 2 - 1).hex()}\n" for name in names}
    files |= {f"data/{number % 100}/{number}.jpg": "" for number in range(DATA_FILES)}
    files[".gitignore"] = "data\n"
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    git = ["git", "-C", str(folder), "-c", "user.name=benchmark", "-c", "user.email=benchmark@example.com"]
    for words in (["init", "-q"], ["add", "."], ["commit", "-qm", "Add the project"]):
        subprocess.run([*git, *words], check=True)
    return folder
