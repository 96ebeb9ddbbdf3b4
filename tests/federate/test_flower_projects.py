"""Flower projects with their own server, by themselves and in comparison tables."""

import csv
import json
import os
import shutil
import sys
from dataclasses import asdict
from importlib.util import find_spec
from pathlib import Path
from zipfile import ZipFile

import numpy as np
import pyarrow as pa
import pytest
from safetensors.numpy import load_file

from ripieno.cluster.forkserver import FORK_SERVER_ENV, ForkServer
from ripieno.errors import SpecInvalid
from ripieno.orchestrator.federate.flower.simulation import operations
from ripieno.orchestrator.federate.flower.simulation.project_session import CLIENT_MODULE, SERVER_MODULE
from ripieno.orchestrator.records.run_status import read_status
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.runtime.workers import isolated_process
from ripieno.trainers.tasks.flower import app_project
from tests.project.test_manual_commands import follow_tutorial
from tests.support.digits_runs import StopAfter, open_inline_pool
from tests.support.forked_command import start_command

pytestmark = [
    pytest.mark.integration,
    pytest.mark.soak,
    pytest.mark.skipif(find_spec("flwr") is None, reason="needs Flower"),
]

MEAN = 14.5  # of the clients' data


@pytest.fixture(scope="module")
def fork_server():
    server = ForkServer.new([SERVER_MODULE, CLIENT_MODULE, isolated_process.__name__], {"FLWR_TELEMETRY_ENABLED": "0"})
    with server.acquire():
        yield json.dumps(asdict(server))


def end_processes():
    """End the project's processes, as the end of their workers would."""
    operations._servers.close()
    operations._clients.close()


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch, fork_server):
    monkeypatch.setenv(FORK_SERVER_ENV, fork_server)
    folder = shutil.copytree(Path(__file__).parents[1] / "support" / "flower_server_project", tmp_path / "project")
    monkeypatch.setenv("FLWR_TELEMETRY_ENABLED", "0")
    monkeypatch.chdir(folder)
    monkeypatch.syspath_prepend(folder)
    yield folder
    end_processes()
    sys.modules.pop("means_client", None)
    app_project.find_project.cache_clear()
    app_project._locate_module.cache_clear()


def compute_weight(rounds):
    """Return the model of means_server.py after these rounds."""
    return (compute_weight(rounds - 1) + MEAN) / 2 + rounds if rounds else 0.0


def edit_project(old, new):
    file = Path("pyproject.toml")
    file.write_text(file.read_text().replace(old, new))


def use_message_api(server):
    edit_project("means_server:app", f"message_apps:{server}")
    edit_project("means_client:app", "message_apps:client")


def run_project(config=(), *overrides, **hooks):
    options = ["tracking.enabled=false", "flower.workers=2", f"flower.run_config={json.dumps(dict(config))}"]
    return start(check(Path(), [*options, *overrides]), open_pool=open_inline_pool, **hooks)


def run_clients(config=(), search=None, **federate):
    federate = {"workers": 1, "clients": 4, "rounds": 2, "model": {"run_config": dict(config)}, **federate}
    spec = {"task": "means_client:app", "federate": federate, "search": search, "tracking": {"enabled": False}}
    return start(check(spec), open_pool=open_inline_pool)


def read_column(outcome, name):
    rows = csv.DictReader((outcome.folder / "results" / "table.csv").read_text().splitlines())
    return [float(row[name]) if name.endswith("_mean") else row[name] for row in rows]


def join_warnings(outcome):
    return " ".join(text for label, text in outcome.rows if label == "warning")


@pytest.mark.timeout(300)
def test_the_project_in_the_manual_learns_and_is_fully_tracked(tmp_path, monkeypatch):
    monkeypatch.delenv(FORK_SERVER_ENV)
    output = follow_tutorial("flower.md", tmp_path, PYTHONPATH=os.environ.get("PYTHONPATH", ""))
    assert read_status(tmp_path / "runs" / "line").metrics["server_slope"] == pytest.approx(3, abs=0.01)
    assert "tracking_incomplete" not in output


def test_a_project_runs_its_own_strategy_configs_and_evaluation():
    outcome = run_project({"rounds": 4})
    assert (outcome.outcome, outcome.done, outcome.total) == ("done", 4, 4), outcome.reason
    assert load_file(outcome.model_file)["0"] == outcome.metrics["server_weight"] == compute_weight(4)
    assert outcome.metrics["clients_fits"] == 4
    assert outcome.tags["ripieno.aggregation"] == "means_server.Drifting"
    assert not join_warnings(outcome)


def test_strategies_of_the_message_api_may_follow_each_other_and_send_their_own_messages():
    use_message_api("server")
    outcome = run_project()
    assert (outcome.outcome, outcome.done) == ("done", 4)
    assert load_file(outcome.model_file)["w"].tolist() == np.load("final.npy").tolist()
    assert outcome.metrics["server_sum"] == np.load("final.npy").sum() > 0
    assert "final.npy" in dict(outcome.rows)["project wrote"]
    assert replay(outcome.folder).same


@pytest.mark.parametrize("options", [[], ["flower.workers=1", "flower.server_on_worker=true"]])
def test_a_server_without_a_strategy_gets_ordered_replies_errors_and_timeouts(options):
    use_message_api("without_strategy")
    outcome = run_project({}, *options)
    assert json.loads(Path("answers.json").read_text()) == [[1, 2, 3, 4, 5], True, [], True]
    assert (outcome.outcome, outcome.model_file) == ("done", None)
    assert join_warnings(outcome)


@pytest.mark.parametrize(("fault", "weights"), [("", [3, 3]), ("no evaluation", None)])
def test_a_servers_own_loop_gives_its_final_model_or_none(fault, weights):
    use_message_api("own_loop")
    outcome = run_project({"fault": fault})
    assert (outcome.outcome, outcome.done) == ("done", 2)
    assert (outcome.model_file and load_file(outcome.model_file)["w"].tolist()) == weights


@pytest.mark.parametrize("is_repeatable", [True, False])
def test_a_failed_strategy_keeps_its_rounds_and_resumes_only_with_its_state(is_repeatable):
    Path("broken").touch()
    failed = run_project({"fault": "" if is_repeatable else "unseeded"})
    kept = load_file(failed.model_file)["0"]
    assert (failed.outcome, failed.done) == ("failed", 2)
    assert "no quorum today" in failed.reason
    assert kept == failed.metrics["server_weight"]
    rounds = pa.ipc.open_file(failed.folder / "results" / "rounds.arrow").read_all()
    assert rounds["round"].to_pylist() == [0, 1, 2]
    Path("broken").unlink()
    outcome = resume(failed.folder, open_pool=open_inline_pool)
    assert outcome.outcome == ("done" if is_repeatable else "failed")
    assert "no quorum today" not in outcome.reason
    assert load_file(outcome.model_file)["0"] == (compute_weight(3) if is_repeatable else kept)
    assert is_repeatable or "repeating round 1 " in outcome.reason


@pytest.mark.parametrize("survives", [False, True])
@pytest.mark.parametrize("batches", [3, 9, 20])
def test_a_run_keeps_its_own_id_and_its_weights_through_a_stop_within_a_round(batches, survives):
    use_message_api("identified")
    stop = StopAfter(batches)
    stopped = run_project(observers=[stop], stop=stop)
    assert stopped.outcome == "interrupted"
    if not survives:
        end_processes()
    resumed = resume(stopped.folder, open_pool=open_inline_pool)
    assert resumed.outcome == "done", resumed.reason
    assert len([*Path().glob("id-*")]) == 1
    whole = run_project()
    assert len([*Path().glob("id-*")]) == 2
    assert resumed.model_file.read_bytes() == whole.model_file.read_bytes()


def test_a_server_may_poll_for_replies_while_it_sends_more():
    use_message_api("asynchronous")
    assert run_project().outcome == "done"
    assert json.loads(Path("answers.json").read_text()) == [1] * 4 + [2] * 4 + [3] * 4


def test_a_server_may_trace_itself_and_pickle_a_strategy_with_a_mixin():
    use_message_api("traced")
    outcome = run_project()
    assert (outcome.outcome, outcome.done, outcome.metrics["train_mixed"]) == ("done", 2, 2)


@pytest.mark.parametrize(
    ("server", "config", "cause"),
    [
        ("", {"min-clients": 9}, "flower.clients"),
        ("server", {"min-clients": 9}, "flower.clients"),
        ("polling", {}, "flower.clients"),
        ("client", {}, "must be a ServerApp"),
        ("", {"fault": "all fail"}, "the disk is gone"),
        ("", {"fault": "crash"}, "code 7"),
    ],
)
def test_a_project_that_cannot_finish_names_the_cause(server, config, cause):
    if server:
        use_message_api(server)
    outcome = run_project(config)
    assert outcome.outcome == "failed"
    assert cause in outcome.reason


def test_a_project_for_an_older_flower_is_named_with_its_version():
    Path("means_client.py").write_text("from flwr.common import Weights")
    assert "1.12.0" in run_project().reason


@pytest.mark.parametrize(
    ("edit", "override", "named"),
    [
        (("app.components", "components"), "seed=0", "tool.flwr.app.components"),
        (("= 4", "= 0"), "seed=0", "num-supernodes"),
        (("= 4", "="), "seed=0", "pyproject.toml"),
        (("", ""), "flower.run_config.round=1", "rounds"),
        (("", ""), "flower.run_config.rounds=[1]", "flower.run_config.rounds"),
        (("", ""), "flower.project=nowhere", "nowhere"),
        (("", ""), "flower.workers=0", "workers"),
        (("= 4", "= 4\nlocal.options.backend.client-resources.num-gpus = 1.5"), "seed=0", "num-gpus"),
        (("= 4", "= 4\nlocal.options.backend.client-resources.num-cpus = 'all'"), "seed=0", "num-cpus"),
        (("", ""), "compile=true", "compile"),
        (("", ""), "federate.workers=2", "flower.clients"),
    ],
)
def test_a_bad_project_or_option_is_rejected(edit, override, named):
    edit_project(*edit)
    with pytest.raises(SpecInvalid, match=named):
        run_project({}, override)


@pytest.mark.parametrize("run", [run_project, run_clients])
def test_a_run_in_which_most_clients_never_trained_says_so_first(run):
    outcome = run({"fault": "most fail"})
    assert outcome.outcome == "done"
    assert "1 of 4" in outcome.rows[0][1]


def test_a_spec_with_only_the_client_gets_true_partitions_and_a_warning():
    outcome = run_clients({"min-clients": 3})
    assert (outcome.metrics["clients_acc"], outcome.metrics["clients_evaluated"]) == (MEAN, 4)
    assert "means_server:app" in join_warnings(outcome)
    assert "min-clients" in join_warnings(outcome)
    with pytest.raises(SpecInvalid, match=r"federate\.aggregation"):
        run_clients(aggregation="flower")


def test_the_projects_server_is_a_row_beside_other_rules():
    outcome = run_clients(aggregation=["flower", "fedavg"])
    assert read_column(outcome, "clients_acc_mean") == [compute_weight(2), MEAN]
    assert read_column(outcome, "clients_fits_mean") == [2, 2]
    first_round = run_clients(search={"target": 1}, aggregation=["flower"], rounds=1)
    assert read_column(first_round, "bytes_to_target_mean") == [4 * 2 * 8]
    assert "| fedavg | 14.50 |" in (outcome.folder / "results" / "table.md").read_text()


def test_a_server_with_fewer_rounds_than_the_table_is_not_a_result():
    assert "federate.rounds" in run_clients({"rounds": 1}, aggregation=["flower"]).reason


def test_trials_share_no_cached_partitions():
    outcome = run_clients(search={"method": "grid", "space": {"federate.clients": {"choice": [6, 2]}}})
    assert read_column(outcome, "clients_acc_mean") == pytest.approx([MEAN, MEAN])


def test_trials_keep_their_own_files_even_if_they_change_their_process(monkeypatch):
    monkeypatch.setattr(isolated_process, "IDLE_ON_WORKER", 0)
    outcome = run_clients({"state-folder": "state"}, aggregation=["flower", "fedavg"])
    assert read_column(outcome, "clients_fits_mean") == [2, 2]
    assert read_column(outcome, "clients_acc_mean") == [compute_weight(2), MEAN]
    assert not Path("state").exists()
    assert not join_warnings(outcome)


def test_a_trial_that_repeats_its_rounds_stops_at_the_first_that_differs(monkeypatch):
    monkeypatch.setattr(isolated_process, "IDLE_ON_WORKER", 0)
    options = {"aggregation": ["flower"], "rounds": 4, "evaluate_every": {"rounds": 2}}
    assert "repeating round 1 " in run_clients({"fault": "unseeded", "rounds": 4}, **options).reason


def test_trials_that_write_to_one_absolute_path_are_refused(tmp_path):
    outcome = run_clients({"state-folder": str(tmp_path / "state")}, aggregation=["flower", "fedavg"])
    assert outcome.outcome == "failed"
    assert str(tmp_path / "state" / "0.txt") in outcome.reason


def test_the_code_copy_of_a_project_leaves_out_its_siblings(project, tmp_path):
    (tmp_path / "sibling").mkdir()
    (tmp_path / "sibling" / "unrelated.py").write_text("NAME = 1\n")
    output = tmp_path / "output"
    options = ("--set", "tracking.enabled=false", "--set", "flower.workers=1")
    with start_command("run", ".", *options, output=output, folder=project) as command:
        assert command.wait(200) == 0, output.read_text()
    copied = set()
    for file in project.glob("runs/*/code/*/*.zip"):
        with ZipFile(file) as archive:
            copied.update(Path(name).name for name in archive.namelist())
    assert "means_client.py" in copied
    assert "unrelated.py" not in copied
