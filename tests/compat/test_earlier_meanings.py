"""Behavior that release 5b17cb43 documented, and that a later release had changed."""

import logging
import re
import subprocess
import sys

import pytest

import ripieno
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.scripts.launch.arguments import build_arguments
from ripieno.orchestrator.spec import SpecInvalid
from tests.search.test_federated_experiments import NATURAL, TASKS
from tests.search.test_objective_search import SPACE, describe, run
from tests.support.digits_runs import open_inline_pool

pytestmark = pytest.mark.slow

UNTRACKED = {"tracking": {"enabled": False}}


@pytest.mark.parametrize("trials", [11, 200])
def test_a_function_search_returns_its_best_trial_although_most_trials_fail(trials):
    space = {**SPACE, "y": {"choice": [0.85]}}
    core, rows = run(describe("fragile", space=space, trials=trials))
    usable = [row["config.x"] for row in rows if row["config.x"] >= 0.85]
    assert 0 < len(usable) < len(rows) / 2 == trials / 2
    assert core.strategy.final_metrics == {"best_loss": min(usable)}


@pytest.mark.parametrize(("behavior", "expected"), [({}, "done"), ({"behavior": 3}, "failed")])
def test_a_task_search_returns_its_best_trial_although_most_trials_fail(tmp_path, behavior, expected):
    space = {"model.width": {"choice": [*range(-9, 0), 4, 5]}}
    search = {"workers": 2, "space": space, "method": "grid", "epochs": 0.1, "confirm": None}
    spec = {"task": "tests.support.digits_task:Digits", "search": search, "state": str(tmp_path), **UNTRACKED}
    outcome = start(ripieno.Spec(**spec, **behavior), open_pool=open_inline_pool)
    assert outcome.outcome == expected, outcome.reason
    assert "9 of 11" in str(outcome)


@pytest.mark.parametrize("rule", ["median", {"trimmed_mean": {"part": 0.34}}, {"krum": {"byzantine": 0}}], ids=str)
def test_a_robust_rule_accepts_sampling_by_size_and_learns_what_it_did_before(tmp_path, rule):
    """The oracle is the same spec under that release's behavior version."""

    def train(**behavior):
        federate = {**NATURAL, "workers": 2, "clients_per_round": 3, "rounds": 60, "aggregation": rule}
        federate["draw"] = {"by": "samples"}
        spec = check({"task": f"{TASKS}Skewed", "federate": federate, "state": str(tmp_path), **UNTRACKED, **behavior})
        return ripieno.load(start(spec, open_pool=open_inline_pool).run, state=tmp_path).weight.item()

    assert train() == pytest.approx(train(behavior=2), abs=0.15)


def paste(command, config):
    """Fill in a command as release 5b17cb43 did."""
    return [re.sub(r"\{(\w+)\}", lambda found: config.get(found[1], found[0]), argument) for argument in command]


def execute(arguments, folder):
    (folder / "--v=a.txt").touch()  # for a pattern to match
    return subprocess.run(arguments, cwd=folder, capture_output=True, text=True, check=False).stdout


def fill(command, config):
    return build_arguments(command, config, config, built_in={"seed": "0", "checkpoint_dir": "/checkpoints"})


def list_warnings(command, value, caplog):
    caplog.clear()
    with caplog.at_level(logging.WARNING, "ripieno"):
        check({"search": {"workers": 1, "metric": "loss", "command": command, "space": {"v": {"choice": [value]}}}})
    return caplog.messages


VALUES = ["0.1", "k=v,w", "--depth 3 --wide", "--tag 'a b' ''", "$PWD/x", "*.txt", "a; echo b", 'say "b"', "it's"]


@pytest.mark.parametrize("place", ["{v}", "--v={v}", "'{v}'", '"{v}"'])
def test_a_search_warns_exactly_where_a_value_in_a_script_meant_something_else(place, tmp_path, caplog):
    command = ["sh", "-c", f"printf '<%s>' {place}"]
    for value in VALUES:
        before = execute(paste(command, {"v": value}), tmp_path)
        now = execute(fill(command, {"v": value}), tmp_path)
        assert value in now, "a value stays text"
        assert bool(list_warnings(command, value, caplog)) == (before != now), value
        explicit = [word.replace("{v}", "{v:text}") for word in command]
        assert (execute(fill(explicit, {"v": value}), tmp_path), list_warnings(explicit, value, caplog)) == (now, [])


@pytest.mark.parametrize("value", VALUES[2:-1])
def test_the_spelling_that_the_warning_names_gives_the_earlier_command(value, tmp_path, caplog):
    command = ["sh", "-c", "printf '<%s>' {v}"]
    (warning,) = list_warnings(command, value, caplog)
    script = "printf '<%s>' {v:words}" if "{v:words}" in warning else "eval \"printf '<%s>' {v:text}\""
    assert "{v:words}" in warning or "eval" in warning
    assert execute(fill(["sh", "-c", script], {"v": value}), tmp_path) == execute(
        paste(command, {"v": value}), tmp_path
    )
    assert list_warnings(["sh", "-c", script], value, caplog) == []


@pytest.mark.parametrize("name", ["seed", "checkpoint_dir"])
def test_a_built_in_placeholder_in_inline_code_warns_and_can_be_left_as_it_is(name, tmp_path, caplog):
    command = [sys.executable, "-S", "-c", f"{name} = 7; print(f'{{{name}}}', {{v}})"]
    (warning,) = list_warnings(command, "1", caplog)
    (spelling,) = set(re.findall(r"\{\w+:literal\}", warning))
    kept = [word.replace(f"{{{name}}}", spelling) for word in command]
    assert execute(fill(kept, {"v": "1"}), tmp_path) == execute(paste(command, {"v": "1"}), tmp_path) == "7 1\n"
    assert execute(fill(command, {"v": "1"}), tmp_path) != "7 1\n", "the later meaning stands"
    assert list_warnings(kept, "1", caplog) == list_warnings(["echo", f"--{name}={{{name}}}"], "1", caplog) == []


@pytest.mark.parametrize("command", [["printf", "<%s>", "{v:words}"], ["sh", "-c", "printf '<%s>' {v:words}"]])
def test_the_words_of_a_value_stay_text(command, tmp_path):
    value = "$PWD `id` *.txt 'a b' ; >x"
    assert execute(fill(command, {"v": value}), tmp_path) == "<$PWD><`id`><*.txt><a b><;><>x>"


@pytest.mark.parametrize(("argument", "value"), [("--v={v:words}", "a b"), ("{v:words}", "it's")])
def test_words_that_cannot_be_separate_arguments_are_rejected(argument, value, caplog):
    with pytest.raises(SpecInvalid) as invalid:
        list_warnings(["echo", argument], value, caplog)
    (problem,) = invalid.value.problems
    assert (problem.keys, "{v:words}" in problem.message) == (("search", "command", 1), True)
