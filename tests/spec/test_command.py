"""Commands in specs and on the command line."""

import pytest
import typer
from typer.testing import CliRunner

from ripieno.orchestrator.cli import app
from ripieno.orchestrator.cli import external_program_arguments as options
from ripieno.orchestrator.cli.shared_options import Overrides, SpecOrTask
from ripieno.orchestrator.controller.admission_control import AdmissionRules
from ripieno.orchestrator.controller.resource_request import compute_run_resources
from ripieno.orchestrator.runs.client.errors import Refused
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.spec import SpecInvalid
from tests.support.message_assertions import Mentions


@pytest.fixture
def parse(tmp_path, monkeypatch):
    """Return the exit code of a CLI command with the options of `run` and `submit`, and the spec that they give."""
    monkeypatch.chdir(tmp_path)
    parser, specs = typer.Typer(), [None]

    @parser.command(cls=options.TrailingCommand)
    def main(
        context: typer.Context,
        spec: SpecOrTask = None,
        overrides: Overrides = None,
        nodes: options.Nodes = None,
        gpus: options.Gpus = None,
        cpus: options.Cpus = None,
    ):
        given = options.make_command_overrides(context, spec, nodes, gpus, cpus, None, None)
        specs.append(check(spec or {}, [*given, *(overrides or ())]))

    return lambda *words: (CliRunner().invoke(parser, words).exit_code, specs[-1])


def test_totals_are_split_among_nodes_and_arguments_stay_as_they_are(parse):
    words = ["python", "a b.py", "--lr", "1e-3", "--", "--help", "$HOME", "", "\\n\x1b", "{x: [", "é😀", "--gpus"]
    code, spec = parse("--gpus", "16", "--nodes", "2", "--set", "schedule.priority=3", "--", *words)
    assert (code, spec.command.args, spec.schedule.priority, spec.threads) == (0, words, 3, 1)
    assert spec.command.count_ranks(spec.resources.per_worker) == 8
    resources = compute_run_resources(spec)
    assert (resources.kind, resources.size(resources.least), resources.cpu_request.size(resources.least)) == (
        "GPU",
        16,
        16,
    )


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        ("", "argument … SPEC"),
        ("--", "command after"),
        ("--gpus 3 --nodes 2 -- a", "3 … 2"),
        ("--gpus nan -- a", "--gpus"),
        ("--cpus 0 -- a", "cpu"),
        ("s.yaml --gpus 1", "--gpus"),
        ("-- no-such-program", "no-such-program"),
    ],
)
def test_bad_options_are_usage_errors(words, cause, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    result = CliRunner().invoke(app, ["run", "--check", *words.split()])
    assert (result.exit_code, result.output) == (2, Mentions(cause))


def test_yaml_arguments_keep_their_spelling_and_the_shorthand_takes_overrides(parse, tmp_path):
    (tmp_path / "job.yaml").write_text("seed: &seed 3\ncommand: [a, 3.10, 1e-3, true, null, 0x10, *seed]\n")
    _, spec = parse("--set", "command.workers=2", "--", "job.yaml")
    assert spec.command.args == ["a", "3.10", "1e-3", "true", "null", "0x10", "3"]
    assert (spec.command.workers, spec.seed) == (2, 3)


@pytest.mark.parametrize(
    ("spec", "key"),
    [
        ({"command": "python train.py"}, "command.args"),
        ({"command": []}, "command.args"),
        ({"command": {"workers": 2}}, "command.args"),
        ({"command": [""]}, "command.args"),
        ({"command": ["a", "b\0"]}, "command.args"),
        ({"command": ["a", {"checkpoint_dir": None}]}, "command.args"),
        ({"command": {"args": ["accelerate", "launch", "a.py"], "workers": 2}}, "command.args"),
        ({"command": {"args": ["torchrun"], "workers": {"min": 1, "max": 2}}}, "command.workers"),
        ({"command": {"args": ["a"], "registered_as": "b"}}, "command.registered_as"),
        ({"command": ["a"], "tf32": True}, "tf32"),
        ({"command": ["a"], "environment": {"variables": {"MASTER_PORT": 1}}}, "environment.variables"),
        ({"command": ["a"], "environment": {"variables": {"MLFLOW_RUN_ID": "a"}}}, "environment.variables"),
        ({"command": ["a"], "task": "a:B"}, "task"),
        ({"command": ["a"], "then": [{"train": {"workers": 1}}]}, "then"),
        ({"command": ["a"], "times": {"hard_deadline_s": 5}}, "times.hard_deadline_s"),
        ({"command": ["a"], "resources": {"per_worker": {"hosts": 2}}}, "resources.per_worker.hosts"),
        ({"command": ["a"], "train": {"workers": 1}}, "command"),
    ],
)
def test_options_that_a_command_cannot_use_are_rejected_by_name(spec, key):
    with pytest.raises(SpecInvalid) as raised:
        check(spec)
    (problem,) = raised.value.problems
    assert ".".join(map(str, problem.keys)).startswith(key)


def test_a_controller_that_allows_only_some_tasks_refuses_commands():
    with pytest.raises(Refused, match="approved"):
        AdmissionRules({"CPU": 4}, tasks=["approved"]).admit_run(
            "", compute_run_resources(check({"command": ["a"]})), "ann"
        )
