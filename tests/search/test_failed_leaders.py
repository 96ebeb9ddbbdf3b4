"""A search names the trial that led, but failed after a promotion or a resume."""

import pytest

import ripieno
from ripieno.orchestrator.engine.core.messages import Cause, EventBatch, Failure, Joined, Left, Result
from ripieno.orchestrator.engine.core.objective_function_trial_requests import ENDED, METRIC, POINT, SECONDS
from ripieno.orchestrator.engine.tensor_store.shared_memory_store import SharedValues
from ripieno.orchestrator.engine.worker_pools.executor_interface import WorkFailed
from ripieno.orchestrator.engine.worker_pools.in_process_pool import POOL_ENDED
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.state_machine_factory import build_core
from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask
from ripieno.orchestrator.search.failed_leaders import find_failed_leaders
from ripieno.orchestrator.spec import Spec
from tests.search.test_objective_search import describe as describe_function
from tests.search.test_search_run import search_spec
from tests.support.digits_runs import StopAfter, make_deterministic_pool

pytestmark = pytest.mark.integration


CAUSE = "the checkpoint is unreadable"


class FailingTrial:
    """Opens pools on which one trial fails: the one at `place` among the trials' first results."""

    def __init__(self, place, fails):
        self.place = place
        self.fails = fails
        self.losses = {}

    @property
    def number(self):
        return sorted(self.losses, key=self.losses.get)[self.place]

    def __call__(self, started, spec, values):
        execute = LocalTask(spec, started.paths).execute(SharedValues(values))

        def execute_or_fail(work):
            if work.kind == "trial" and self.fails(work.params, self):
                raise WorkFailed(Failure(Cause.USER_ERROR, CAUSE))
            outputs, metrics = execute(work)
            if work.kind == "trial" and not work.params["start"] and not work.params["first"]:
                self.losses[work.params["number"]] = metrics["validation_loss"]
            return outputs, metrics

        return make_deterministic_pool(spec.section.max_worker_count, execute_or_fail)


def is_continued(params, trial):
    return params["start"] > 0 and params["number"] == trial.number


class StopAfterResults(StopAfter):
    """Counts only the batches with a trial's result."""

    def observe(self, batch, actions):
        self.left -= any(isinstance(event, Result) and "validation_loss" in event.metrics for event in batch.events)


def describe(state, method, **search):
    space = {"optimizer.lr": {"log": [0.01, 0.3]}}
    defaults = {"space": space, "metric": "loss", "batch_size": 200, "confirm": None}
    return search_spec(state, method, **defaults | search)


def check_named(outcome, leaders):
    assert outcome.outcome == "done"
    assert ripieno.SearchResult.load(outcome.run, state=outcome.folder.parent).failed_leaders == leaders
    warnings = [text for label, text in outcome.rows if label == "warning"]
    assert len(warnings) == len(leaders)
    for number, warning in zip(leaders, warnings, strict=True):
        assert f"trial {number} " in warning
        assert CAUSE in warning


@pytest.mark.parametrize(("place", "confirm"), [(0, None), (2, None), (0, {"top": 2, "seeds": 2})])
def test_a_trial_that_fails_on_promotion_is_named_if_it_led(tmp_path, place, confirm):
    failing = FailingTrial(place, is_continued)
    outcome = start(describe(tmp_path, "successive_halving", epochs=3, confirm=confirm), open_pool=failing)
    assert "1 failed" in dict(outcome.rows)["trials"]
    check_named(outcome, [] if place else [failing.number])


@pytest.mark.parametrize("place", [0, 2])
def test_a_trial_that_fails_after_a_resume_is_named_if_it_led(tmp_path, place):
    failing = FailingTrial(place, lambda params, trial: False)
    stop = StopAfterResults(3)
    stopped = start(describe(tmp_path, "random", trials=3, epochs=3), open_pool=failing, observers=[stop], stop=stop)
    assert stopped.outcome == "interrupted"
    failing.fails = is_continued
    outcome = resume(stopped.folder, open_pool=failing)
    assert "1 failed" in dict(outcome.rows)["trials"]
    check_named(outcome, [] if place else [failing.number])


def test_a_finalist_that_fails_when_it_is_retrained_is_named(tmp_path):
    retrained = []

    def is_first_retraining(params, trial):
        if not params["first"]:
            return False
        retrained.append(params)
        return params == retrained[0]

    failing = FailingTrial(0, is_first_retraining)
    outcome = start(describe(tmp_path, "random", trials=3, confirm={"top": 2, "seeds": 2}), open_pool=failing)
    check_named(outcome, [failing.number])


@pytest.mark.parametrize("repeats_a_step", [False, True])
@pytest.mark.parametrize(("loss", "leaders"), [(0.1, [0]), (0.9, [])])
def test_a_function_that_fails_after_a_resume_is_named_if_it_led(loss, leaders, repeats_a_step):
    core = build_core(Spec.model_validate({"search": describe_function(method="random", workers=1, trials=2)}))
    submitted = list(core.handle(EventBatch(0.0, (Joined("worker-0", 2),))).submit)

    def answer(metrics, failure=None, events=()):
        work, worker, attempt = submitted.pop()
        result = Result(work.id, attempt, worker, {}, metrics, 0.0, 0.0, failure)
        submitted.extend(core.handle(EventBatch(0.0, (result, *events))).submit)

    def report(step, value, ended=0.0):
        answer({SECONDS: step, ENDED: ended, f"{POINT}{step}": value, f"{METRIC}loss": value})

    report(5.0, loss)
    answer({}, POOL_ENDED, (Left("worker-0", Cause.PREEMPTED), Joined("worker-0", 2)))
    if repeats_a_step:
        report(1.0, 2.0)
    answer({}, Failure(Cause.USER_ERROR, CAUSE))
    report(5.0, 0.5)
    report(9.0, 0.05, ended=1.0)
    assert core.finished
    assert list(find_failed_leaders(core.strategy.progress.trials, 1, "min")) == leaders
