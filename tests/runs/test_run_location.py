"""Every entry point against every setting, with the manual's table as the oracle.

Most calls end where the run would start, so that no address is contacted.
"""

import json
import os
import re
import shutil
from functools import partial
from pathlib import Path
from socket import gethostname

import mlflow
import msgspec
import pytest
import structlog
import torch
from typer.testing import CliRunner

import ripieno
from ripieno import tune
from ripieno.orchestrator.cli import app
from ripieno.orchestrator.engine.storage.mlflow_uris import choose_registry
from ripieno.orchestrator.runs.client.controller_client import Client
from ripieno.orchestrator.runs.client.credentials_file import Access
from ripieno.orchestrator.runs.client.script_access import ScriptAccess
from ripieno.orchestrator.runs.lifecycle import run_lifecycle
from ripieno.orchestrator.runs.lifecycle.debug_run import debug_run
from ripieno.orchestrator.runs.lifecycle.start_and_resume import launch_run
from ripieno.orchestrator.runs.location.decision import choose_location
from ripieno.orchestrator.runs.location.entry_points import PYTHON_RUN, RUN_SPEC, Call
from ripieno.orchestrator.runs.preflight.locate_spec import locate_spec
from ripieno.orchestrator.runs.preflight.validate_spec import check_statically, is_piped
from ripieno.orchestrator.runtime.workers.ray_prestart import Prestart
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.tracking.code_record import PACKAGES, RECORD, CodeRecord
from ripieno.orchestrator.tracking.mlflow_destination import EXPORT_CLUSTER_VARIABLE
from tests.support.tracked_runs import sqlite_uri

pytestmark = pytest.mark.integration

START = "ripieno.orchestrator.runs.lifecycle.start_and_resume"
TASK = "tests.support.logging_task:Buggy"
TRAIN = {"task": TASK, "train": {"workers": 1, "epochs": 1}}
RAY, TRACKING, EXPERIMENT = "RAY_ADDRESS", "MLFLOW_TRACKING_URI", "MLFLOW_EXPERIMENT_NAME"
REGISTRY = "MLFLOW_REGISTRY_URI"
VALUES = {RAY: "127.0.0.1:1", TRACKING: "http://127.0.0.1:2", EXPERIMENT: "mine", REGISTRY: "http://127.0.0.1:3"}
INPUTS = torch.randn(40, 4, generator=torch.Generator().manual_seed(0))
DATA = (INPUTS, (INPUTS[:, 0] > 0).long())
RERUN = "ripieno run mlflow:RUN_ID"


class Reached(BaseException):
    """The run would start. The arguments are its spec and its cluster."""


def reach(spec, prestart=None, **_):
    raise Reached(spec, prestart and prestart.address)


def download_run(reference, uri, part, folder):
    if part == "code":
        Path(folder, RECORD).write_bytes(msgspec.json.encode(CodeRecord("", {}, "", [], "", {})))
        Path(folder, PACKAGES).touch()
        Path(folder, "tags.json").write_text("{}")
        Path(folder, "spec.json").write_text(Spec.model_validate(TRAIN).model_dump_json())
    return ""


def build():
    return torch.nn.Linear(4, 2)


def command(line, *options):
    name, *words = line.split()
    app([name, *options, *words], standalone_mode=False)


ENTRIES = {
    "ripieno run -- COMMAND": partial(command, "run -- true"),
    "ripieno run SPEC": partial(command, "run spec.json"),
    RERUN: partial(command, "run mlflow:first"),
    "ripieno predict": partial(command, "predict stored"),
    "ripieno submit": partial(command, "submit spec.json --no-local-checks"),
    "ripieno resume": partial(command, "resume stored"),
    "ripieno.tune": lambda: tune.run(lambda config: 0, storage_path=str(Path.cwd())),
    "ripieno.search": partial(ripieno.search, "math:sqrt", {"x": {"choice": [1, 2]}}, metric="loss"),
    "ripieno.run": lambda ray_address=None, **keys: ripieno.run(TRAIN | keys, ray_address=ray_address),
    "ripieno.merge": partial(ripieno.merge, ["a.pt", "b.pt"], build, DATA),
    "ripieno.resume": partial(ripieno.resume, "stored"),
    "Client.submit": lambda **keys: Client().submit(TRAIN | keys, local_checks=False),
}


def read_table():
    page = (Path(__file__).parents[2] / "docs/pages/run-location.md").read_text()
    table = page[page.index("| Entry point") :].partition("\n\n")[0]
    header, _, *rows = (line.replace("`", "").strip("| ").split(" | ") for line in table.splitlines())
    return {entry: dict(zip(header[1:], row[1:], strict=True)) for row in rows for entry in row[0].split(", ")}


@pytest.fixture(autouse=True)
def _isolate(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("mlflow.tracking._tracking_service.utils._tracking_uri", None)
    monkeypatch.setattr("mlflow.tracking.fluent._active_experiment_id", None)
    for name in (*VALUES, "MLFLOW_EXPERIMENT_ID"):
        monkeypatch.delenv(name, raising=False)
    Path("spec.json").write_text(json.dumps(TRAIN))
    structlog.reset_defaults()
    yield
    structlog.reset_defaults()


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    """A state folder with a run that has no outcome, and can therefore be resumed."""
    state = tmp_path_factory.mktemp("stored") / "runs"
    store_run(check_statically({**TRAIN, "state": str(state)}), "stored")
    return state


def store_run(spec, name):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(run_lifecycle, "_start_tracker", lambda *_: None)
        debug_run(spec, choose_location(Call(RUN_SPEC)), name=name)
    Path(spec.state, name, "outcome.json").unlink()


@pytest.fixture
def locate(stored, monkeypatch, capsys):
    """A function that calls an entry point, and returns its run's settings by variable, and its warnings."""
    shutil.copytree(stored, "runs")
    monkeypatch.setattr("ripieno.orchestrator.runs.preflight.check", lambda source, *_: check_statically(source))
    monkeypatch.setattr(Prestart, "begin", lambda *_: None)
    monkeypatch.setattr(f"{START}.check_tracking", lambda *_: "")
    monkeypatch.setattr(f"{START}.launch_run", reach)
    monkeypatch.setattr(f"{START}.require_capacity", reach)
    monkeypatch.setattr("ripieno.orchestrator.cli.rerun.query_run", download_run)
    monkeypatch.setattr(Access, "read", lambda _: None)
    monkeypatch.setattr(Client, "_call_with_failover", lambda _, __, sent: reach(Spec.model_validate_json(sent.spec)))

    def call(entry, *words, **keywords):
        with pytest.raises(Reached) as reached:
            ENTRIES[entry](*words, **keywords)
        spec, address = reached.value.args
        tracking = spec.tracking
        found = {RAY: address, TRACKING: tracking.uri, EXPERIMENT: tracking.experiment, REGISTRY: tracking.registry_uri}
        return found | {"parent": tracking.parent_run_id}, capsys.readouterr().err

    return call


def follow_hint(warning):
    """Return the options and keywords that a warning suggests."""
    return (), eval("dict({})".format(re.search(r"ass (ray_address=\S+)", warning)[1]))


@pytest.mark.parametrize("variable", VALUES)
@pytest.mark.parametrize("entry", sorted({*ENTRIES, *read_table()}))
def test_a_variable_is_used_or_named_with_a_hint_that_works(entry, variable, locate, monkeypatch):
    expected, value = read_table()[entry][variable], VALUES[variable]
    monkeypatch.setenv(variable, value)
    defaults = {RAY: None, TRACKING: None, EXPERIMENT: "ripieno", REGISTRY: None, "parent": None}
    if entry == RERUN:  # it has no default server
        defaults[TRACKING] = VALUES[TRACKING]
        monkeypatch.setenv(TRACKING, VALUES[TRACKING])
    found, warnings = locate(entry)
    assert found == defaults | ({variable: value} if expected == "used" else {})
    assert warnings.count(f"{variable}={value}") == warnings.count("is ignored") == (expected == "warning")
    if expected == "used if the run has none":
        assert choose_registry("sqlite:///mlflow.db", found[REGISTRY]) == value
    if expected == "warning" and (variable == RAY or "resume" not in entry):
        words, keywords = follow_hint(warnings)
        found, warnings = locate(entry, *words, **keywords)
        assert (found[variable], variable in warnings) == (value, False)


@pytest.mark.parametrize("entry", [entry for entry in ENTRIES if not entry.endswith(("resume", "submit", RERUN))])
def test_a_run_inside_a_command_is_nested_under_it(entry, locate, monkeypatch):
    expected = {TRACKING: VALUES[TRACKING], EXPERIMENT: "mine"}
    for name, value in (expected | {"RIPIENO_MLFLOW_RUN": f"outer {VALUES[TRACKING]}"}).items():
        monkeypatch.setenv(name, value)
    found, warnings = locate(entry)
    assert found.items() >= (expected | {"parent": "outer"}).items()
    assert "ignored" not in warnings


@pytest.mark.soak
def test_a_scripts_mlflow_calls_are_followed(locate, tmp_path):
    mlflow.set_tracking_uri(uri := sqlite_uri(tmp_path))
    mlflow.set_experiment("called")
    with mlflow.start_run() as active:
        for entry in ("ripieno.tune", "ripieno.run", "ripieno.search", "ripieno.merge"):
            found, warnings = locate(entry)
            assert (found[TRACKING], found[EXPERIMENT], found["parent"]) == (uri, "called", active.info.run_id)
            assert "ignored" not in warnings


def test_an_experiment_may_be_exported_by_its_id(locate, tmp_path, monkeypatch):
    monkeypatch.setenv(TRACKING, uri := sqlite_uri(tmp_path))
    monkeypatch.setenv("MLFLOW_EXPERIMENT_ID", mlflow.MlflowClient(uri).create_experiment("numbered"))
    assert locate("ripieno run SPEC")[0][EXPERIMENT] == "numbered"


def test_the_spec_wins_over_the_variables(locate, monkeypatch):
    for name in (TRACKING, EXPERIMENT):
        monkeypatch.setenv(name, VALUES[name])
    found, _ = locate("ripieno.run", tracking={"uri": "http://127.0.0.1:5", "experiment": "ripieno"})
    assert (found[TRACKING], found[EXPERIMENT]) == ("http://127.0.0.1:5", "ripieno")


@pytest.mark.parametrize(
    ("host", "given", "expected"),
    [(gethostname(), None, (VALUES[RAY], "access.json")), (gethostname(), "local", None), ("other", None, None)],
    ids=["queued", "own Ray", "unreachable"],
)
def test_a_submitted_script_uses_its_controller_or_warns(host, given, expected, monkeypatch):
    monkeypatch.setenv("RIPIENO_RAY_CLUSTER", VALUES[RAY])
    script = ScriptAccess(Access("127.0.0.1:4", "token", ""), "access.json", host, False)
    location = choose_location(Call(PYTHON_RUN, given, script=script))
    assert (location.cluster.value, location.controller.value) == (expected or (None, None))
    assert [notice.event for notice in location.notices] == ([] if expected else ["run_not_queued"])


def test_a_ray_job_that_names_a_controller_uses_its_cluster_and_server(monkeypatch):
    monkeypatch.setenv(RAY, VALUES[RAY])
    monkeypatch.setenv("RIPIENO_ACCESS", "access.json")
    monkeypatch.setenv("RAY_JOB_CONFIG_JSON_ENV_VAR", '{"metadata": {"job_submission_id": "job"}}')
    source, location = locate_spec(Call(PYTHON_RUN, controller_uri=VALUES[TRACKING]), TRAIN)
    assert (location.cluster.value, location.controller.value) == (VALUES[RAY], "access.json")
    assert source.data["tracking"] == {"uri": VALUES[TRACKING]}


TEAM = {"uri": VALUES[TRACKING], "experiment": "team", "registry_uri": VALUES[REGISTRY]}
SOURCES = {"team": TEAM, "off": {"enabled": False}, "gone": {"uri": "sqlite:////gone/a.db"}}


@pytest.mark.parametrize(
    ("sources", "tracking", "expected", "unlinked"),
    [
        (["a.pt", "run:off", "run:team"], {}, TEAM, ""),
        (["search:team/top:2"], {"experiment": "ripieno"}, TEAM | {"experiment": "ripieno"}, ""),
        ([{"path": "a.pt", "run": "team"}, "run:missing"], {}, TEAM, ""),
        (["run:gone", "run:team"], {}, TEAM, "gone"),
        (["run:team", "a.pt"], {"uri": "sqlite:///b.db"}, {"uri": "sqlite:///b.db"}, "team"),
        (["run:team", "models:/local/1"], {}, {}, "team"),
    ],
)
def test_a_merge_logs_where_its_sources_did_or_warns(sources, tracking, expected, unlinked):
    for name, section in SOURCES.items():
        Path("runs", name).mkdir(parents=True)
        Path("runs", name, "spec.json").write_text(json.dumps({**TRAIN, "tracking": section}))
    spec = {"task": TASK, "merge": {"workers": 1, "sources": sources}, "tracking": tracking}
    source, location = locate_spec(Call(RUN_SPEC), spec)
    assert source.data["tracking"] == expected
    assert [unlinked in notice.message for notice in location.notices] == [True] * bool(unlinked)


@pytest.mark.soak
def test_a_tune_searchs_ensemble_is_registered_on_the_searchs_server(tmp_path, monkeypatch):
    def train(config):
        folder = tmp_path / f"trial-{config['seed']}"
        folder.mkdir()
        torch.manual_seed(config["seed"])
        torch.save(build().state_dict(), folder / "model.pt")
        tune.report({"loss": config["seed"]}, checkpoint=tune.Checkpoint.from_directory(folder))

    (tmp_path / "team").mkdir()
    monkeypatch.setenv(TRACKING, team := sqlite_uri(tmp_path / "team"))
    monkeypatch.setenv(EXPERIMENT, "signs")
    monkeypatch.setenv("RAY_CHDIR_TO_TRIAL_DIR", "0")  # the trials of a debug run share a process
    for module in ("searching", "merge_function"):
        monkeypatch.setattr(f"ripieno.{module}.run", partial(ripieno.run, debug=True))
    space = {"seed": tune.grid_search([1, 2])}
    results = tune.run(train, config=space, metric="loss", mode="min", storage_path=str(tmp_path))
    ripieno.merge(results, build, DATA, registered_as="signs@best")
    client = mlflow.MlflowClient(team, team)
    runs = {run.info.run_id: run for run in client.search_runs([client.get_experiment_by_name("signs").experiment_id])}
    merge = runs[client.get_model_version_by_alias("signs", "best").run_id]
    (search,) = json.loads(merge.data.tags["ripieno.parents.mlflow"])
    assert (len(runs), search in runs, Path("mlflow.db").exists()) == (4, True, False)


def test_a_run_that_is_resumed_by_name_keeps_its_choices(locate, monkeypatch):
    monkeypatch.setenv(REGISTRY, VALUES[REGISTRY])
    monkeypatch.setenv(TRACKING, VALUES[TRACKING])
    monkeypatch.setenv("RIPIENO_MLFLOW_RUN", f"outer {VALUES[TRACKING]}")
    found, warnings = locate("ripieno run SPEC", "--resume", "--name", "stored")
    assert (found[TRACKING], found[REGISTRY], found["parent"]) == (None, None, None)
    assert "track sync" in warnings


def test_check_prints_each_choice_with_its_reason_and_no_password(monkeypatch):
    monkeypatch.setenv(TRACKING, "sqlite:///team.db")
    monkeypatch.setenv(REGISTRY, "http://ann:hunter2@127.0.0.1:3")
    text, data = (CliRunner().invoke(app, ["run", "--check", *flag, "--", "true"]) for flag in ([], ["--json"]))
    location = json.loads(data.stdout)["location"]
    assert [*location] == ["cluster", "controller", "tracking", "registry", "experiment", "parent"]
    assert location["registry"]["value"] == VALUES[REGISTRY]
    assert TRACKING in location["tracking"]["reason"]
    assert all(choice["reason"] in " ".join(text.stdout.split()) for choice in location.values())
    assert "hunter2" not in text.output + data.output


@pytest.mark.parametrize("address", [None, "127.0.0.1:4"])
def test_the_export_gets_the_runs_cluster_and_not_the_shells(address, monkeypatch):
    def start_writer(*_):
        raise Reached(os.environ.get(EXPORT_CLUSTER_VARIABLE))

    monkeypatch.setenv(RAY, VALUES[RAY])
    monkeypatch.setattr(Prestart, "begin", lambda *_: None)
    monkeypatch.setattr("ripieno.orchestrator.tracking.mlflow_tracker.WriterConnection", start_writer)
    chain = check_statically({**TRAIN, "then": [{"train": TRAIN["train"]}]})  # its tracker starts before any worker
    with pytest.raises(Reached) as reached:
        launch_run(chain, Prestart(address))
    assert reached.value.args == (address,)


def test_a_spec_from_a_pipe_is_not_read_again():
    reading, writing = os.pipe()
    os.write(writing, json.dumps(TRAIN).encode())
    os.close(writing)
    assert is_piped(locate_spec(Call(RUN_SPEC), f"/dev/fd/{reading}")[0])
    os.close(reading)
    assert not is_piped(locate_spec(Call(RUN_SPEC), "spec.json")[0])
