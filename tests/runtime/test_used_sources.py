"""The files of a project that count as a run's code, and so go to MLflow."""

from pathlib import Path

import pytest

from ripieno._shared.code_importer import SourceFiles
from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.engine.storage.code_copies import copy_folders
from ripieno.orchestrator.runtime.user_code.used_sources import ARGUMENT_KEYS, CODE_KEYS, list_used_files
from ripieno.orchestrator.spec import Spec
from tests.support.user_projects import write_files

FILES = {
    "mine.py": "def f():\n    import helper\n",
    "helper.py": "",
    "go.sh": "python mine.py",
    "app/pyproject.toml": "serverapp = 'mine:app'",
    "run.py": "",
}


@pytest.fixture(scope="module")
def list_used(tmp_path_factory):
    folder = str(write_files(tmp_path_factory.mktemp("project").resolve(), FILES))
    files = SourceFiles(copy_folders([folder]))

    def list_names(spec):
        started = Started("run", spec, "", "", {}, 0, "", folder=folder)
        return {str(Path(file).relative_to(folder)) for file in list_used_files(files, started)}

    return list_names


@pytest.mark.parametrize(
    "spec",
    [
        {"task": "mine:Task"},
        {"callbacks": ["mine:Callback"]},
        {"then": [{"task": "mine:Task"}]},
        {"command": {"args": ["python", "mine.py"]}},
        {"command": {"args": ["python", "-m", "mine"]}},
        {"command": {"args": ["sh", "-c", "python ./mine.py --fast"]}},
        {"command": {"args": ["bash", "go.sh"]}},
        {"environment": {"variables": {"SCRIPT": "mine.py"}}},
        {"flower": {"project": "app"}},
        {"flower": {"project": "other", "run_config": {"model": "mine:Net"}}},
        {"train": {"model": {"backbone": "mine:Net"}}},
        {"train": {"optimizer": {"name": "sgd", "groups": [{"name": "mine:Lion"}]}}},
        {"train": {"local_sgd": {"outer_optimizer": {"name": "mine:Lion"}}}},
        {"train": {"learning_rate_schedule": {"name": "LambdaLR", "lr_lambda": "mine:f"}}},
        {"train": {"quorum": {"plugged_in": {"score": "mine:f"}}}},
        {"federate": {"server_optimizer": {"name": "mine:Lion"}}},
        {"search": {"objective": "mine:f"}},
        {"search": {"command": ["python", "mine.py"]}},
        {"search": {"space": {"optimizer.name": {"choice": {"mine:Lion": {}}}}}},
        {"search": {"enqueue": [{"model.backbone": "mine:Net"}]}},
        {"merge": {"sources": [{"path": "a.pt", "model": {"backbone": "mine:Net"}}]}},
        {"merge": {"parents": {"optimizer": {"name": "mine:Lion"}}}},
        {"compress": {"method": {"mine:threshold": {"below": 0.1}}}},
    ],
    ids=str,
)
def test_code_that_the_spec_names_is_used_with_its_imports(list_used, spec):
    assert list_used(spec) - {"go.sh", "app/pyproject.toml"} == {"mine.py", "helper.py"}


@pytest.mark.parametrize(
    "spec",
    [
        {"tracking": {"experiment": "mine.py", "tags": {"note": "unlike mine.py", "task": "mine:Task"}}},
        {"train": {"start": "run:earlier"}},
        {"previous": "run:earlier"},
        {"merge": {"sources": ["run:a", "run:b"]}},
        {"serve": {"address": "mine:https"}},
    ],
    ids=str,
)
def test_a_text_that_only_looks_like_code_names_no_file(list_used, spec):
    assert list_used(spec) == set()


def test_the_keys_follow_the_schema():
    schema = Spec.model_json_schema()
    keys = [item for section in (schema, *schema["$defs"].values()) for item in section.get("properties", {}).items()]
    assert {name for name, _ in keys} >= CODE_KEYS | ARGUMENT_KEYS
    described = {name for name, key in keys if "module:" in key.get("description", "")}
    assert described - {"name"} <= CODE_KEYS  # `name` is inside an optimizer or a schedule
    sections = ("/Optimizer'", "train_section__Schedule'")
    assert {name for name, key in keys if any(section in str(key) for section in sections)} <= CODE_KEYS
