"""Chains: each stage starts from the previous one's outputs, and a chain can be resumed."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from safetensors.torch import load_file

from ripieno.orchestrator.errors import RunExists
from ripieno.orchestrator.records.stored_run_reader import list_stage_folders, read_run
from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.runs.lifecycle.multi_stage_run import resume_chain, run_chain
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.spec import Spec, SpecInvalid
from ripieno.orchestrator.spec.multi_stage_specs import list_stage_names
from tests.cli.test_commands import ripieno
from tests.support.digits_runs import StopAfter, open_inline_pool
from tests.support.message_assertions import Mentions
from tests.support.soak_marks import soak_only

pytestmark = pytest.mark.integration


SEARCH = {
    "workers": 2,
    "space": {"optimizer.lr": {"log": [0.05, 0.5]}},
    "trials": 3,
    "epochs": 1,
    "batch_size": 50,
    "confirm": None,
}
MERGE = {"workers": 2, "method": "uniform"}
FEDERATE = {"workers": 2, "clients": 3, "rounds": 2}
STARTING = "tests.support.pretrained_start_tasks"


def chain_spec(state: Path, **changes: Any) -> Spec:
    return Spec.model_validate(
        {
            "task": "tests.support.digits_task:Digits",
            "search": SEARCH,
            "then": [{"merge": MERGE}, {"federate": FEDERATE}],
            "state": str(state),
            "tracking": {"enabled": False},
            **changes,
        }
    )


class Stages(StopAfter):
    """Runs or resumes the stages of a chain until it is asked to stop."""

    def execute(self, spec: Spec, run: str, parent: str) -> Outcome:
        folder = Path(spec.state) / run
        if folder.exists():
            return resume(folder, open_pool=open_inline_pool, observers=[self], stop=self)
        return start(spec, open_pool=open_inline_pool, name=run, parent=parent, observers=[self], stop=self)


def test_each_stage_starts_from_the_previous_stages_model(tmp_path: Path) -> None:
    whole = run_chain(chain_spec(tmp_path), do=Stages(10**9).execute, name="c")
    assert (whole.outcome, whole.done) == ("done", 3.0)
    search, merge, federate = (load_outcome(tmp_path / name) for name in list_stage_names(chain_spec(tmp_path), "c"))
    assert search is not None
    assert merge is not None
    assert federate is not None
    assert merge.model_file is not None
    started_from = next((tmp_path / federate.run / "kept").glob("given.start.*"))
    merged, given = load_file(merge.model_file), load_file(started_from)
    assert merged.keys() == given.keys()
    assert all(bool((merged[name] == given[name]).all()) for name in merged)
    assert whole.weights_sha256 == federate.weights_sha256 != ""
    assert whole.metrics == federate.metrics


def test_a_stage_may_have_a_task_of_its_own(tmp_path: Path) -> None:
    train = {"workers": 1, "batch_size": 8, "epochs": 1}
    tasks = {"task": "tests.support.invalid_tasks:Good", "then": [{"task": f"{STARTING}:NewHead", "train": train}]}
    spec = check({**tasks, "train": train, "state": str(tmp_path), "tracking": {"enabled": False}})
    assert run_chain(spec, do=Stages(10**9).execute, name="c").outcome == "done"
    first, second = (read_run(folder).spec for folder in list_stage_folders(tmp_path / "c"))
    assert (first.task, second.task) == ("tests.support.invalid_tasks:Good", f"{STARTING}:NewHead")
    assert all(replay(folder).same for folder in list_stage_folders(tmp_path / "c"))
    with pytest.raises(SpecInvalid, match=r"then\.0\.task: 'nowhere:Task'"):
        check({**tasks, "train": train, "state": str(tmp_path), "then": [{"task": "nowhere:Task", "train": train}]})


@pytest.mark.parametrize("batches", [12, *soak_only(3, 20)])
def test_a_stopped_chain_resumes_and_every_stage_equals_its_replay(tmp_path: Path, batches: int) -> None:
    stopped = run_chain(chain_spec(tmp_path), do=Stages(batches).execute, name="c")
    assert stopped.outcome == "interrupted"
    done = resume_chain(tmp_path / "c", do=Stages(10**9).execute)
    assert (done.outcome, done.done) == ("done", 3.0)
    assert len(list_stage_folders(tmp_path / "c")) == 3
    code, output, _ = ripieno("show", "c", "--why", "--state", str(tmp_path))
    assert code == 0
    assert [line for line in output.splitlines() if line.startswith("c.")] == [
        folder.name for folder in list_stage_folders(tmp_path / "c")
    ]
    assert all(replay(folder).same for folder in list_stage_folders(tmp_path / "c"))
    assert resume_chain(tmp_path / "c", do=Stages(0).execute) == done


def test_a_search_after_training_starts_every_trial_from_the_trained_model(tmp_path: Path) -> None:
    train = {"workers": 2, "batch_size": 50, "epochs": 3, "optimizer": {"name": "sgd", "lr": 0.1, "momentum": 0.9}}
    search = {**SEARCH, "space": {"optimizer.lr": {"log": [1e-9, 1e-8]}}, "epochs": 0.1, "confirm": {"top": 1}}
    spec = chain_spec(tmp_path, search=None, train=train, then=[{"search": search}, {"merge": MERGE}])
    whole = run_chain(spec, do=Stages(10**9).execute, name="c")
    trained, searched, merged = (load_outcome(tmp_path / name) for name in list_stage_names(spec, "c"))
    assert whole.outcome == "done"
    for outcome in (trained, searched, merged):  # such small steps have no visible effect
        assert outcome is not None
        assert outcome.metrics["test_accuracy"] == whole.metrics["test_accuracy"] > 0.8
    assert all(replay(folder).same for folder in list_stage_folders(tmp_path / "c"))


def test_a_name_that_is_taken_is_refused(tmp_path: Path) -> None:
    spec = chain_spec(tmp_path, then=[{"merge": MERGE}])
    run_chain(spec, do=Stages(10**9).execute, name="c")
    with pytest.raises(RunExists):
        run_chain(spec, do=Stages(10**9).execute, name="c")


@pytest.mark.parametrize(
    ("then", "message"),
    [
        (
            [{"merge": MERGE, "federate": FEDERATE}],
            "then.0 … federate and merge … train, federate, search, merge, compress, predict",
        ),
        ([{}], "then.0 … no verb … train, federate, search, merge, compress, predict"),
        (
            [{"federate": {**FEDERATE, "clients_per_round": 4}}],
            "then.0.federate.clients_per_round … 4 … 3 … federate.clients … at most 3",
        ),
    ],
)
def test_all_stages_are_validated_before_the_first_starts(
    tmp_path: Path, then: list[dict[str, Any]], message: str
) -> None:
    with pytest.raises(SpecInvalid) as invalid:
        check(chain_spec(tmp_path, then=then))
    assert [problem.message for problem in invalid.value.problems] == [Mentions(message)]
