"""Every released module name imports the present module. Each check has a process of its own, as a user's would."""

import re
import subprocess
import sys
from importlib.util import find_spec

import pytest

from ripieno._shared.moved_modules import MOVED
from tests.compat.record_moves import ROOT, SOURCE_FOLDERS, TABLE, list_modules, list_released_modules

IMPORT_ALL = """
import sys
from importlib import import_module
from ripieno._shared.moved_modules import MOVED

for former, present in MOVED.items():
    package, _, last = former.rpartition(".")
    try:
        member = getattr(__import__(package, fromlist=[last]), last)
    except ModuleNotFoundError as error:
        assert not error.name.startswith("ripieno"), error  # an optional library, such as Flower
        continue
    assert member is import_module(former) is import_module(present), former
# No alias has taken the place of a present module. In `cli`, the name `app` is that of the Typer object.
for name, module in [*sys.modules.items()]:
    if name.startswith(("ripieno.orchestrator.", "ripieno._")) and name not in MOVED:
        package, _, last = name.rpartition(".")
        assert module.__name__ == module.__spec__.name == name, name
        assert getattr(sys.modules[package], last) is module or name == "ripieno.orchestrator.cli.app", name
"""

TWO_THREADS = """
from concurrent.futures import ThreadPoolExecutor
import pickle, ripieno

with ThreadPoolExecutor(4) as pool:
    found = {*pool.map(pickle.loads, [b"cripieno.orchestrator.core.state_machine\\nCore\\n."] * 4)}
from ripieno.orchestrator.engine.core import Core
assert found == {Core}
"""


def run_python(folder, *arguments):
    ended = subprocess.run([sys.executable, *arguments], cwd=folder, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout


def test_the_table_has_exactly_the_released_names_that_are_gone():
    present = list_modules(ROOT)
    assert MOVED.keys() == list_released_modules() - present
    assert set(MOVED.values()) <= present


def test_the_source_names_only_modules_that_exist():
    """Lower packages name some modules in strings, which neither mypy nor import-linter follows."""
    present = list_modules(ROOT)
    in_pickles = ("tune_adapter.user_objects", "search_objectives.objective_function_runner")
    allowed = {f"ripieno.orchestrator.{name}" for name in in_pickles}
    for file in (file for folder in SOURCE_FOLDERS for file in (ROOT / folder).rglob("*.py") if file != ROOT / TABLE):
        for name in re.findall(r'"(ripieno\.(?:orchestrator|_shared|_api)[\w.]*\w)[":]', file.read_text()):
            module, _, last = name.rpartition(".")
            assert name in present | allowed or (module in present and last[0].isupper()), f"{file}: {name}"


def test_every_former_name_gives_the_present_module(tmp_path):
    run_python(tmp_path, "-c", IMPORT_ALL)


def test_threads_can_load_pickles_with_a_former_name_at_once(tmp_path):
    run_python(tmp_path, "-c", TWO_THREADS)


def test_a_former_name_works_below_the_top_level_alias(tmp_path):
    program = "import orchestrator.core.retry_policy as old, ripieno.orchestrator.engine.core.retry_policy as new"
    run_python(tmp_path, "-c", f"{program}; assert old is new")


@pytest.mark.parametrize(
    "statement",
    [
        "import ripieno.never",
        "import ripieno.orchestrator.never",
        "import ripieno.orchestrator.core.never",
        "import ripieno.orchestrator.verbs.lifecycle",  # `verbs` is now `runs`, which has such a package
        "import ripieno.orchestrator.runtime.workers.lease_execution",  # it was among the workers, and left them
        "from ripieno.orchestrator.workers import never",
    ],
)
def test_a_name_that_never_existed_gives_an_import_error(statement):
    with pytest.raises(ImportError, match=statement.rpartition(" ")[2].rpartition(".")[2]):
        exec(statement)


def test_find_spec_answers_for_former_and_unknown_names():
    former = find_spec("ripieno.orchestrator.quorum.partial_local_steps")
    assert former.origin == find_spec("ripieno.orchestrator.train.backup_workers.partial_local_steps").origin
    assert find_spec("ripieno.orchestrator.quorum.never") is None


def test_a_users_packages_with_the_names_of_ours_are_unaffected(tmp_path):
    for name in ("search", "train", "engine"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "__init__.py").write_text("OWNER = 'user'")
    ours = "import ripieno.orchestrator.verbs.search, ripieno.orchestrator.train, ripieno.orchestrator.engine"
    program = f"{ours}; import search, train, engine; print(search.OWNER, train.OWNER, engine.OWNER)"
    assert run_python(tmp_path, "-c", program).split() == ["user"] * 3
