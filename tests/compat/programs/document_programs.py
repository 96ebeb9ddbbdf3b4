"""The examples of a release, and the Python and YAML blocks of its manual, as tests of the session of old programs."""

import math
import re
import runpy
import sys
from contextlib import suppress
from pathlib import Path

import pytest
import yaml
from doorways import check, check_statically, open_inline_pool, run_chain, start

ROOT = Path(__file__).parent
PAGES = sorted(file for file in ROOT.rglob("*.md") if not file.name.startswith("CHANGELOG"))
BLOCK = re.compile(r"^```(python|yaml)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
OF_RAY = re.compile(r"^(from|import) ray\b", re.MULTILINE)  # a program from before its migration to Ripieno
EXAMPLES = sorted(str(file.relative_to(ROOT)) for file in (ROOT / "examples").rglob("*.yaml"))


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
        if str(vars(sys.modules[name]).get("__file__")).startswith((str(tmp_path), str(ROOT / "examples"))):
            del sys.modules[name]


def save_blocks(page, last):
    """Save a page's blocks as a reader would up to block `last`, and return the name of that block's file."""
    blocks = BLOCK.findall(page.read_text())
    names = {}
    for number in [*reversed(range(last + 1, len(blocks))), *range(last + 1)]:
        language, text = blocks[number]
        if named := re.match(r"# (\w+\.\w+)", text):
            names[number] = named[1]
        elif language == "python":
            names[number] = "task.py" if re.search(r"^class \w+\(\w*Task\)", text, re.MULTILINE) else "snippet.py"
        else:
            names[number] = "train.yaml"
        Path(names[number]).write_text(text)
    return names[last]


@pytest.mark.parametrize(("page", "number"), list_blocks("python"))
def test_python_snippet(folder, page, number):
    """A snippet runs with the names that the page's earlier snippets have imported or defined."""
    names = {}
    for language, text in BLOCK.findall(page.read_text())[:number]:
        if language == "python" and not OF_RAY.search(text):
            with suppress(Exception, SystemExit):
                exec(text, names)
    names = {name: value for name, value in names.items() if not name.startswith("__")}
    runpy.run_path(save_blocks(page, number), names, run_name="__main__")


@pytest.mark.parametrize(("page", "number"), list_blocks("yaml"))
def test_spec_snippet_is_valid(folder, page, number):
    check_statically(save_blocks(page, number))


@pytest.mark.parametrize(("page", "number"), list_blocks("yaml"))
def test_spec_snippet_passes_its_dry_run(folder, page, number):
    check(save_blocks(page, number))


def shorten(section):
    """Return a spec or one of its stages with the least work that still takes each verb through all of its phases."""
    limits = {"train": {"epochs": 0.1}, "federate": {"rounds": 2}, "search": {"trials": 4, "budget_steps": 100}}
    for verb, values in limits.items():
        for key, limit in values.items():
            if isinstance(section.get(verb), dict) and (key in section[verb] or key == "budget_steps"):
                section[verb][key] = min(section[verb].get(key, limit), limit)
    for stage in section.get("then", ()):
        shorten(stage)
    return section


@pytest.mark.parametrize("example", EXAMPLES)
def test_example_passes_its_dry_run(folder, example):
    sys.path.insert(0, str(Path(example).parent.absolute()))  # as the command line does
    check(example)


@pytest.mark.parametrize("example", EXAMPLES)
def test_example_runs(folder, example):
    sys.path.insert(0, str(Path(example).parent.absolute()))
    spec = check({**shorten(yaml.safe_load(Path(example).read_text())), "tracking": {"enabled": False}})

    def run_stage(stage, run, parent):
        return start(stage, open_pool=open_inline_pool, name=run, parent=parent)

    outcome = run_chain(spec, do=run_stage) if spec.then else start(spec, open_pool=open_inline_pool)
    assert outcome.outcome == "done", outcome.reason
    assert outcome.metrics
    assert not any(map(math.isnan, outcome.metrics.values()))
