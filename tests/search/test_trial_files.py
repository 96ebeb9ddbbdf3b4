"""The files that the trials of a command or function write."""

import os
import sys
from pathlib import Path

import pytest

from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runtime.user_code.kept_code import freeze_code
from ripieno.orchestrator.runtime.user_code.private_working_copy import MAX_FILE_BYTES, MAX_FOLDER_FILES
from ripieno.orchestrator.spec import Spec
from tests.search.test_command_search_libraries import read_table
from tests.search.test_objective_processes import open_pool
from tests.support.edited_project import project  # noqa: F401
from tests.support.user_projects import write_files

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("project")]

LOSSES = [0.5, 0.1, 0.9]
PYTHON = f"{sys.executable} -c"


@pytest.fixture(autouse=True)
def _skip_plots(monkeypatch):
    monkeypatch.setattr("ripieno.orchestrator.search.results.tables.draw_charts", lambda charts, _: [*charts])


def search(script=None, stop=None, **section):
    program = {"command": ["sh", "-c", f"{script} && echo RIPIENO_METRICS {{x}}"]} if script else {}
    section = {"metric": "loss", "workers": 2, "method": "grid", "space": {"x": {"choice": LOSSES}}, **section}
    spec = Spec.model_validate({"search": program | section, "tracking": {"enabled": False}})
    return start(spec, open_pool=open_pool, stop=stop)


def read_by_trial(outcome, name):
    """Return each trial's file, in the order of `LOSSES`."""
    numbers = {row["config.x"]: row["trial"] for row in read_table(outcome)}
    return [(outcome.folder / f"trials/{numbers[loss]}/files" / name).read_text().strip() for loss in LOSSES]


@pytest.mark.parametrize(
    ("name", "exists"), [("model.txt", False), ("model.txt", True), ("out/model.txt", True), ("../model.txt", False)]
)
def test_each_trial_keeps_its_file_and_the_project_gets_the_winners(name, exists):
    write_files(Path.cwd(), {"data/rows": "rows", **({name: "older"} if exists else {})})
    outcome = search(f"test $(cat data/rows ../project/data/rows) = rowsrows && echo {{x}} >{name}")
    assert outcome.outcome == "done", outcome.reason
    kept = name.replace("..", "__parent__")
    assert (read_by_trial(outcome, kept), Path(name).read_text()) == ([*map(str, LOSSES)], "0.1\n")
    assert [file.read_text() for file in outcome.folder.glob(f"replaced/{kept}")] == ["older"] * exists
    Path(name).write_text("overwritten by hand")
    assert read_by_trial(outcome, kept)[1] == "0.1"


def test_a_later_write_does_not_reach_a_file_that_only_the_winner_has_written():
    outcome = search("if test {x} = 0.1; then echo {x} >model.txt; fi")
    Path("model.txt").write_text("overwritten by hand")
    assert [file.read_text() for file in outcome.folder.glob("trials/*/files/model.txt")] == ["0.1\n"]


@pytest.mark.parametrize(
    "write",
    [
        "open('out/model', 'w').write('{x}')",
        "import os; open('out/new', 'w').write('{x}'); os.replace('out/new', 'out/model')",
        "file = open('out/model', 'r+'); file.write('{x}'); file.truncate(3)",
        pytest.param(
            "import torch; torch.save(1, 'out/model'); open('out/model', 'w').write('{x}')", marks=pytest.mark.soak
        ),
    ],
)
def test_python_does_not_write_through_the_link_to_a_large_file(write):
    write_files(Path.cwd(), {"out/model": ""})
    os.truncate("out/model", MAX_FILE_BYTES + 1)
    outcome = search(f'{PYTHON} "{write}"')
    assert read_by_trial(outcome, "out/model") == [*map(str, LOSSES)]
    assert (outcome.folder / "replaced/out/model").stat().st_size == MAX_FILE_BYTES + 1


def test_files_with_distinct_names_all_arrive_and_declared_ones_are_shared():
    script = "mkdir -p out && echo {x} >out/{x} && echo {x} >>table.csv && echo >cache/rows"
    outcome = search(script, shared_files=["table.csv", "cache/"])
    assert outcome.outcome == "done", outcome.reason
    assert sorted(file.read_text() for file in Path("out").iterdir()) == sorted(f"{x}\n" for x in LOSSES)
    assert sorted(map(float, Path("table.csv").read_text().split())) == sorted(LOSSES)
    assert (Path("cache/rows").exists(), (outcome.folder / ".work").exists()) == (True, False)


def test_the_summary_names_a_table_that_lacks_the_other_trials_rows():
    outcome = search("echo {x} >>table.csv && echo >own{x}")
    (text,) = (text for _, text in outcome.rows if "search.shared_files" in text)
    assert (Path("table.csv").read_text(), "table.csv" in text, "own0" in text) == ("0.1\n", True, False)


def test_a_trial_does_not_continue_from_anothers_checkpoint():
    outcome = search("test ! -e last.ckpt && touch last.ckpt", workers=1, max_failed_trials=0)
    assert outcome.outcome == "done", outcome.reason


@pytest.mark.parametrize(
    ("script", "is_shared"),
    [
        ("echo {x} >FOLDER/model.bin", True),
        (f"{PYTHON} \"open('FOLDER/model' + '.bin', 'w')\"", True),
        (f"{PYTHON} \"open('many/model' + '.bin', 'w')\"", True),
        ("cp data many/model.bin", True),
        ("echo {x} >>FOLDER/model.bin; echo >FOLDER/model{x}.bin; echo >$RIPIENO_TRIAL_DIR/a; echo >/dev/null", False),
        (f"{PYTHON} \"open('FOLDER/model' + '.bin', 'a'); open('/dev/null', 'w'); open('FOLDER/.c', 'w')\"", False),
    ],
)
def test_a_search_fails_if_its_trials_overwrite_a_file_outside_their_folders(script, is_shared, tmp_path):
    write_files(Path.cwd(), {"data": "", **{f"many/{number}": "" for number in range(MAX_FOLDER_FILES + 1)}})
    outcome = search(script.replace("FOLDER", str(tmp_path)), workers=1)
    assert (outcome.outcome, "model.bin" in outcome.reason) == (("failed", True) if is_shared else ("done", False))


def test_every_trial_runs_the_submitted_code():
    fit = "import sys, kept_loss; open('seen', 'w').write('old' + kept_loss.NAME); print('RIPIENO_METRICS', 1)"
    write_files(Path.cwd(), {"fit.py": fit, "kept_loss.py": "NAME = 'old'"})
    with freeze_code():
        write_files(Path.cwd(), {"fit.py": fit.replace("old", "new")})
        Path("kept_loss.py").unlink()
        outcome = search(command=[sys.executable, "-E", "fit.py"])
    assert read_by_trial(outcome, "seen") == ["oldold"] * 3
    assert "new" in Path("fit.py").read_text()


def test_an_interrupted_trial_finds_its_files_again(tmp_path):
    class Stop:
        def __call__(self):
            return (tmp_path / "begun").exists()

        def notify(self, callback):
            pass

    script = f"echo start >>starts; test -e {tmp_path}/begun || {{ touch {tmp_path}/begun; sleep 600; }}"
    stopped = search(script, stop=Stop(), workers=1)
    outcome = resume(stopped.folder, open_pool=open_pool)
    assert stopped.outcome == "interrupted"
    assert sorted(read_by_trial(outcome, "starts")) == ["start", "start", "start\nstart"]


@pytest.mark.parametrize(
    ("options", "is_refused"), [({}, True), ({"workers": 1}, False), ({"shared_files": ["best.pt"]}, False)]
)
def test_functions_that_run_at_once_may_not_overwrite_one_file(options, is_refused):
    objective = "def fit(config):\n    open('best.pt', 'w').write('weights')\n    return {'loss': config['x']}"
    write_files(Path.cwd(), {"kept_objective.py": objective})
    outcome = search(objective="kept_objective:fit", **options)
    assert (outcome.outcome, "best.pt" in outcome.reason) == (("failed", True) if is_refused else ("done", False))
