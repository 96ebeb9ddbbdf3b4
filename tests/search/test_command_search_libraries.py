"""Searched commands that use Hydra or W&B."""

import json
import sys
from pathlib import Path

import pyarrow as pa
import pytest
import yaml

import ripieno
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight.validate_spec import check_statically
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.search.trials.wandb_agent import SweepSettings, expand_macros, get_mode
from tests.search.test_objective_processes import open_pool
from tests.search.test_objective_processes import search as search_in_processes  # noqa: F401
from tests.search.test_search_api import addresses, list_configs, search  # noqa: F401

pytestmark = pytest.mark.integration


HYDRA_APPLICATION = """
import pathlib, hydra
from hydra.core.hydra_config import HydraConfig

@hydra.main(config_path=".", config_name="config", version_base=None)
def main(config):
    pathlib.Path(HydraConfig.get().runtime.output_dir, "model.txt").write_text(f"{config.solver}")
    print("RIPIENO_METRICS", abs(config.solver.rate - 2))

main()
"""

WANDB_PROGRAM = """
import wandb

wandb.login(key="none")
with wandb.init(project="p", mode="online", config={"width": 0, "augment": True, "epochs": 3}) as run:
    config = wandb.config
    config.update({"width": -1})
    assert config.augment is False and config.optimizer == {"lr": 1e-05} and config["a.b"] is None
    wandb.define_metric("val.loss", summary="min")
    for epoch in range(config.epochs):
        wandb.log({"step": 100, "note": "text", "val": {"loss": config.width + abs(epoch - 1)}}, step=10 * epoch)
    run.log({f"layer{number}/{'x' * 100}": number for number in range(300)})
    run.summary["total"] = 7
"""


@pytest.fixture(autouse=True)
def without_account(monkeypatch, tmp_path):
    monkeypatch.setenv("NETRC", str(tmp_path / "netrc"))
    for name in ("WANDB_API_KEY", "WANDB_BASE_URL", "WANDB_MODE"):
        monkeypatch.delenv(name, raising=False)


@pytest.mark.parametrize(
    ("variables", "machine", "expected"),
    [
        ({}, "example.org", "offline"),
        ({}, "api.wandb.ai", "online"),
        ({"WANDB_API_KEY": "key"}, "example.org", "online"),
        ({"WANDB_BASE_URL": "http://localhost:8080"}, "localhost:8080", "online"),
        ({"WANDB_MODE": "disabled"}, "api.wandb.ai", "offline"),
    ],
)
def test_runs_are_uploaded_only_with_an_account(monkeypatch, tmp_path, variables, machine, expected):
    (tmp_path / "netrc").write_text(f"machine {machine} login user password key")
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert get_mode() == expected


def list_warnings(outcome):
    return [text for label, text in outcome.rows if label == "warning"]


def run_sweep(program, **sweep):
    Path("train.py").write_text(program)
    Path("sweep.yaml").write_text(yaml.safe_dump({"program": "train.py", "method": "grid", **sweep}))
    return start(check_statically(Path("sweep.yaml"), ["tracking.enabled=false"]), open_pool=open_pool)


def read_table(outcome):
    return pa.ipc.open_file(str(outcome.folder / "results/trials.arrow")).read_all().to_pylist()


@pytest.mark.slow
def test_each_hydra_trial_has_its_own_folder_unless_the_command_names_one():
    pytest.importorskip("hydra")
    Path("solver").mkdir()
    Path("solver/adam.yaml").write_text("{name: adam, rate: 0}")
    Path("config.yaml").write_text("defaults: [{solver: null}]")
    Path("app.py").write_text(HYDRA_APPLICATION)
    space = {"solver": {"choice": ["adam"]}, "solver.rate": {"choice": [1, 2]}}
    options = {"metric": "loss", "method": "grid", "argument_style": "hydra", "state": "a state, with 'quotes'"}
    result = search([sys.executable, "app.py", "--config-name", "config"], space, **options)
    assert (result.best_folder / "model.txt").read_text() == "{'name': 'adam', 'rate': 2}"
    assert len(list(result.best_folder.parent.glob("*/.hydra/config.yaml"))) == 2
    search([sys.executable, "app.py", "hydra.run.dir=mine"], space, **options)
    assert Path("mine/model.txt").read_text() == "{'name': 'adam', 'rate': 2}"


def test_the_cause_of_a_failure_is_the_error_before_hydras_hint():
    output = "ValueError: no solver\n\nSet the environment variable HYDRA_FULL_ERROR=1 for a complete stack trace."
    outcome = run_sweep(f"raise SystemExit({output!r})", parameters={"a": {"value": 1}})
    assert "no solver" in outcome.reason


def test_a_program_with_hydras_argument_style_gets_only_its_hyperparameters():
    command = [sys.executable, "-c", "import sys; print('RIPIENO_METRICS', len(sys.argv))"]
    assert search(command, {"a": {"choice": [1]}}, metric="loss", method="grid", argument_style="hydra").best_value == 2


@pytest.mark.slow
def test_a_sweeps_program_reads_wandb_config_and_reports_by_wandb_log():
    pytest.importorskip("wandb")
    parameters = {
        "width": {"values": [5, 3]},
        "augment": {"value": False},
        "optimizer": {"parameters": {"lr": {"value": 1e-05}}},
        "a.b": {"value": None},
    }
    command = ["${interpreter}", "${program}"]
    outcome = run_sweep(WANDB_PROGRAM, metric={"name": "val.loss"}, parameters=parameters, command=command)
    for row in read_table(outcome):
        width = row["config.width"]
        assert [tuple(point.values()) for point in row["points"]] == [(1, width + 1), (2, width), (3, width + 1)]
        assert (row["metric.val.loss.min"], row["metric.total"]) == (width, 7)
        assert row[f"metric.layer299/{'x' * 100}"] == 299
    assert json.loads(outcome.tags["ripieno.chosen"])["width"] == 3
    assert not list_warnings(outcome)
    assert replay(outcome.folder).same


@pytest.mark.slow
def test_a_program_that_never_logs_its_metric_is_told_what_it_logged():
    pytest.importorskip("wandb")
    program = "import wandb; wandb.init(); wandb.log({'val_acc': 1})"
    outcome = run_sweep(program, metric={"name": "accuracy"}, parameters={"a": {"value": 1}})
    assert outcome.outcome == "failed"
    assert "accuracy" in outcome.reason
    assert "val_acc" in outcome.reason


def test_a_grid_without_a_metric_runs_every_trial_and_has_no_winner():
    outcome = run_sweep("", parameters={"a": {"values": [1, 2]}})
    assert [row["status"] for row in read_table(outcome)] == ["done", "done"]
    assert "ripieno.chosen" not in outcome.tags


def test_a_grid_is_searched_in_full_with_early_termination():
    command = ["sh", "-c", "for step in 1 2 3 4 5; do echo RIPIENO_METRICS ${0#--a=}; done", "${args}"]
    early = {"type": "hyperband", "min_iter": 2}
    parameters = {"a": {"min": 1, "max": 6}}
    outcome = run_sweep("", command=command, metric={"name": "loss"}, parameters=parameters, early_terminate=early)
    statuses = {row["config.a"]: (row["status"], row["epochs"]) for row in read_table(outcome)}
    assert sorted(statuses) == [1, 2, 3, 4, 5, 6]
    assert statuses[1] == ("done", 5)
    assert ("stopped", 2) in statuses.values()


def test_values_are_rounded_and_a_target_ends_the_sweep():
    command = ["sh", "-c", "echo RIPIENO_METRICS ${0#--a=}", "${args}"]
    parameters = {"a": {"distribution": "q_log_uniform_values", "min": 8, "max": 64, "q": 8}}
    metric = {"name": "score", "goal": "maximize", "target": 40}
    outcome = run_sweep("", method="random", command=command, metric=metric, parameters=parameters)
    rows = read_table(outcome)
    assert all(row["value"] == row["config.a"] and row["config.a"] in range(8, 65, 8) for row in rows)
    assert [row["value"] >= 40 for row in rows] == [False] * (len(rows) - 1) + [True]
    assert replay(outcome.folder).same


@pytest.mark.slow
def test_macros_expand_as_in_wandbs_agent():
    utilities = pytest.importorskip("wandb.sdk.launch.sweeps.utils")
    config = {"rate": 1e-05, "on": True, "off": False, "none": None, "list": [1, "a"], "text": "a b,c"}
    for names, macros in (
        (config, ("args", "args_no_equals", "args_no_boolean_flags", "args_json")),
        (("rate", "text"), ("args_no_hyphens", "args_append_hydra", "args_override_hydra")),
    ):
        expected = utilities.create_sweep_command_args({"args": {name: {"value": config[name]} for name in names}})
        for macro in macros:
            values = {name: config[name] for name in names}
            found = expand_macros(["fit", f"${{{macro}}}", "end"], SweepSettings("loss", ()), values, Path())
            assert found == ["fit", *expected[macro], "end"]


@pytest.mark.parametrize(("failing", "is_named"), [(0, True), (2, False)])
def test_a_trial_that_fails_on_promotion_is_named_if_it_led(search_in_processes, failing, is_named):  # noqa: F811
    script = (
        f"if test -e {{checkpoint_dir}}/started -a {{a}} = {failing}; then echo unreadable >&2; exit 1; fi; "
        "touch {checkpoint_dir}/started; for step in 1 2 3; do echo RIPIENO_METRICS {a}; done"
    )
    section = {"command": ["sh", "-c", script], "method": {"successive_halving": {}}, "trials": 9, "epochs": 9}
    outcome, rows = search_in_processes({**section, "space": {"a": {"int": [0, 8]}}})
    result = ripieno.SearchResult.load("last")
    assert [row["config.a"] for row in rows if row["status"] == "failed"] == [failing]
    assert [list_configs(result)[number] for number in result.failed_leaders] == [{"a": failing}] * is_named
    assert ["unreadable" in text for text in list_warnings(outcome)] == [True] * is_named


TWO_RANKS = """
import os, subprocess, sys, wandb

if sys.argv[1] == "other":
    {disable}
    wandb.log(dict(score=0))
else:
    wandb.init()
    wandb.log(dict(score=1))
    subprocess.run([sys.executable, __file__, "other"], check=True)
"""


@pytest.mark.soak
@pytest.mark.parametrize(
    "program",
    [
        TWO_RANKS.format(disable="wandb.init(mode='disabled')"),
        TWO_RANKS.format(disable="os.environ['WANDB_MODE'] = 'disabled'; wandb.init()"),
        "import wandb; wandb.init(mode='disabled'); wandb.log(dict(score=1))",
    ],
    ids=["argument", "variable", "alone"],
)
def test_a_disabled_wandb_run_is_scored_only_without_another(program):
    pytest.importorskip("wandb")
    outcome = run_sweep(program, parameters={"a": {"value": 1}}, metric={"name": "score", "goal": "maximize"})
    assert outcome.metrics == {"best_score": 1}
