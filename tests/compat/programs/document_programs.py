"""The examples of a release, and the Python and YAML blocks of its manual, as tests of the session of old programs."""

import ast
import math
import re
import runpy
import sys
from collections.abc import Sized
from contextlib import suppress
from pathlib import Path
from pkgutil import resolve_name

import pytest
import yaml
from doorways import check, check_statically, open_inline_pool, run_chain, start
from torch.utils.data import Subset

ROOT = Path(__file__).parent
PAGES = sorted(file for file in ROOT.rglob("*.md") if not file.name.startswith("CHANGELOG"))
BLOCK = re.compile(r"^```(python|yaml)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
FILE_NAME = re.compile(r"# (\w+\.\w+)")
OF_RAY = re.compile(r"^(from|import) ray\b", re.MULTILINE)  # a program from before its migration to Ripieno
EXAMPLES = sorted(str(file.relative_to(ROOT)) for file in (ROOT / "examples").rglob("*.yaml"))
LIMITS = {
    "train.epochs": 1,
    "federate.rounds": 2,
    "search.trials": 6,
    "search.epochs": 3,
    "parents.epochs": 1,
    "parents.start_epochs": 1,
    "autohas.updates": 3,
    "atlas.steps": 3,
}
TRAIN_SAMPLES, OTHER_SAMPLES = 2000, 300
SUPERNET_SAMPLES = 6000  # a budget of two trainings must cover the search too


def list_blocks(language):
    return [
        pytest.param(page, number, id=f"{page.relative_to(ROOT)}:{number}")
        for page in PAGES
        for number, (its_language, text) in enumerate(BLOCK.findall(page.read_text()))
        if its_language == language and not OF_RAY.search(text)
    ]


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """A working directory with the release's examples. Modules that are imported from it are forgotten afterwards."""
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    monkeypatch.setattr(sys, "argv", ["snippet.py"])
    before = set(sys.modules)
    yield tmp_path
    for name in set(sys.modules) - before:
        file = str(vars(sys.modules[name]).get("__file__"))
        if name.partition(".")[0] == "examples" or file.startswith((str(tmp_path), str(ROOT / "examples"))):
            del sys.modules[name]


def save_blocks(page, last):
    """Save a page's blocks as a reader would up to block `last`, and return the name of that block's file."""
    blocks = BLOCK.findall(page.read_text())
    names = {}
    for number in [*reversed(range(last + 1, len(blocks))), *range(last + 1)]:
        language, text = blocks[number]
        if named := FILE_NAME.match(text):
            names[number] = named[1]
        elif language == "python":
            names[number] = "task.py" if re.search(r"^class \w+\(\w*Task\)", text, re.MULTILINE) else "snippet.py"
        else:
            names[number] = "train.yaml"
        Path(names[number]).write_text(text)
    return names[last]


def keep_definitions(program):
    """Return a whole program without the statements that would run it."""
    kinds = ast.Import | ast.ImportFrom | ast.ClassDef | ast.FunctionDef
    return "\n".join(ast.unparse(statement) for statement in ast.parse(program).body if isinstance(statement, kinds))


@pytest.mark.parametrize(("page", "number"), list_blocks("python"))
def test_python_snippet(folder, page, number):
    """A snippet runs with the names that the page's earlier snippets have imported or defined."""
    names = {}
    for language, text in BLOCK.findall(page.read_text())[:number]:
        if language == "python" and not OF_RAY.search(text):
            with suppress(Exception, SystemExit):
                exec(keep_definitions(text) if FILE_NAME.match(text) else text, names)
    names = {name: value for name, value in names.items() if not name.startswith("__")}
    runpy.run_path(save_blocks(page, number), names, run_name="__main__")


@pytest.mark.parametrize(("page", "number"), list_blocks("yaml"))
def test_spec_snippet_is_valid(folder, page, number):
    check_statically(save_blocks(page, number))


@pytest.mark.parametrize(("page", "number"), list_blocks("yaml"))
def test_spec_snippet_passes_its_dry_run(folder, page, number):
    check(save_blocks(page, number))


def shorten(value, path=""):
    """Return a spec, or the value at a path of it, with no number above its limit."""
    if isinstance(value, dict):
        return {key: shorten(inner, f"{path}.{key}") for key, inner in value.items()}
    if isinstance(value, list):
        return [shorten(inner, path) for inner in value]
    limits = [limit for end, limit in LIMITS.items() if path.endswith(end) and isinstance(value, int | float)]
    return min([value, *limits]) if limits else value


def shrink_data(task, train_samples, monkeypatch):
    """Have a task class return only the first samples of a large dataset."""
    load = task.data

    def data(self, split):
        whole = load(self, split)
        size = train_samples if split.value == "train" else OTHER_SAMPLES
        return Subset(whole, range(size)) if isinstance(whole, Sized) and len(whole) > 2 * train_samples else whole

    monkeypatch.setattr(task, "data", data)


@pytest.mark.parametrize("example", EXAMPLES)
def test_example_passes_its_dry_run(folder, example):
    sys.path.insert(0, str(Path(example).parent.absolute()))  # as the command line does
    check(example)


@pytest.mark.parametrize("example", EXAMPLES)
def test_example_runs(folder, example, monkeypatch):
    sys.path.insert(0, str(Path(example).parent.absolute()))
    given = shorten(yaml.safe_load(Path(example).read_text()))
    samples = SUPERNET_SAMPLES if "trainings" in str(given) else TRAIN_SAMPLES
    shrink_data(resolve_name(given["task"]), samples, monkeypatch)
    spec = check({**given, "tracking": {"enabled": False}})

    def run_stage(stage, run, parent):
        return start(stage, open_pool=open_inline_pool, name=run, parent=parent)

    outcome = run_chain(spec, do=run_stage) if spec.then else start(spec, open_pool=open_inline_pool)
    assert outcome.outcome == "done", outcome.reason
    assert outcome.metrics
    assert not any(map(math.isnan, outcome.metrics.values()))
