"""Searches are read, extended and merged before their end. The real engine runs its trials in this process."""

import json
import shutil
import sys
from contextlib import closing
from functools import partial
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from ray.tune.schedulers import ASHAScheduler
from safetensors.torch import load_file

import ripieno
from ripieno import SearchResult, tune
from ripieno.errors import BadInput, RunFailed
from ripieno.orchestrator.cli.run_inspection_commands import show
from ripieno.orchestrator.engine.journal.file_journal import SegmentWriter
from ripieno.orchestrator.engine.journal.reader import JournalReader, get_segment_path
from ripieno.orchestrator.engine.journal.record_serialization import encode
from ripieno.orchestrator.engine.outcomes import outcome_log
from ripieno.orchestrator.engine.outcomes.outcome_log import list_parts
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.tensor_store.shared_memory_store import SharedValues
from ripieno.orchestrator.engine.worker_pools.in_process_pool import InlinePool
from ripieno.orchestrator.records.statistics.run_history import read_history
from ripieno.orchestrator.records.stored_outcomes import LoggedTrials
from ripieno.orchestrator.records.stored_run_reader import read_run
from ripieno.orchestrator.records.stored_trials import read_search_spec, read_stored_trials
from ripieno.orchestrator.runs.lifecycle import existing_run_detection, run_lifecycle
from ripieno.orchestrator.runs.replay.journal_replay import restore_stored_core
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.runtime.models import trial_checkpoints
from ripieno.orchestrator.runtime.models.model_reference_resolution import find_models
from ripieno.orchestrator.search.trial_updates import TrialChanges
from ripieno.orchestrator.search.trials.search_trial_worker import make_debug_executor
from ripieno.orchestrator.spec import Spec
from tests.merge.test_merge_searches import (
    DATA,
    EQUAL,
    UNTRACKED,
    Points,
    assert_is_mean,
    build,
    build_trained,
    run_checked,
    train_with_tune,
)
from tests.search.test_advisors import SETTINGS, Crash, CrashAfter, make_tuner, observers  # noqa: F401
from tests.search.test_search_run import FAULTS, search_spec
from tests.support.digits_runs import StopAfter, make_virtual_opener
from tests.support.soak_marks import soak_only
from tests.support.tune_script import descend, summarize

pytestmark = pytest.mark.integration

WIDTHS = [5, 2, 7, 3, 9, 8]
FILES = RunFolder(Path("runs/first"))


def train(config):
    with TemporaryDirectory() as folder:
        torch.save(build_trained(config["width"]).state_dict(), Path(folder, "model.pt"))
        ripieno.report({"loss": 1 / config["width"]}, checkpoint=folder)


def open_pool(started, spec, values):
    return InlinePool(1, make_debug_executor(spec, started, SharedValues(values)))


def make_spec(search={}, **keys):  # noqa: B006
    space = {"width": {"choice": WIDTHS}}
    section = {"objective": f"{__name__}:train", "metric": "loss", "workers": 1, "method": "random", "space": space}
    search = search or {"enqueue": [{"width": width} for width in WIDTHS]}
    return Spec.model_validate({"search": section | search, **UNTRACKED, **keys})


def after(trials, action):
    """Return an observer that acts once, when this many trials have ended."""
    actions = [action]

    def observe(batch, done):
        if actions and any(row.metrics.get("trials") == trials for row in done.rows):
            actions.pop()()

    return SimpleNamespace(observe=observe)


def crash():
    raise Crash


def start_and_kill(spec, trials=3, name="first"):
    with pytest.raises(Crash):
        run_lifecycle.start(spec, open_pool=open_pool, name=name, observers=[after(trials, crash)])


def check_three_trials():
    with pytest.raises(RunFailed, match="so_far=True"):
        SearchResult.load("first")
    result = SearchResult.load("first", so_far=True)
    assert (result.is_partial, result.best_config, result.best_value) == (True, {"width": 7}, 1 / 7)
    assert result.trials["value"].to_pylist() == [1 / 5, 1 / 2, 1 / 7, None]
    assert result.trials["rank"].to_pylist() == [2, 3, 1, None]
    assert result.trials["points"][0].as_py() == [{"epochs": 1, "value": 1 / 5}]
    torch.testing.assert_close(torch.load(result.best_checkpoint / "model.pt"), build_trained(7).state_dict())
    assert [trial.state.name for trial in result.to_optuna().trials] == ["COMPLETE"] * 3 + ["RUNNING"]


def test_a_running_search_is_shown_read_and_merged(capsys, monkeypatch):
    monkeypatch.setattr("ripieno._api.merge_function.run", run_checked)
    merge = partial(ripieno.merge, "search:first", build, DATA, top=2, method=EQUAL, **UNTRACKED)

    def read():
        check_three_trials()
        capsys.readouterr()
        show("first", json=True)
        shown = json.loads(capsys.readouterr().out)["so_far"]
        assert (shown["trials"], shown["best_trial"]) == ({"done": 3, "running": 1}, 2)
        show("first")
        assert "width 7" in capsys.readouterr().out
        with pytest.raises(BadInput, match="so_far"):
            merge()
        merge(so_far=True)

    run_lifecycle.start(make_spec(), open_pool=open_pool, name="first", observers=[after(3, read)])
    assert_is_mean(ripieno.load("last"), [7, 5])
    result = SearchResult.load("first", so_far=True)
    assert (result.is_partial, result.best_config) == (False, {"width": 9})


@pytest.mark.parametrize("fault", ["torn", "no plug-in"])
def test_a_killed_search_is_read(fault, monkeypatch):
    monkeypatch.setattr(outcome_log, "PART_BYTES", 1000)
    start_and_kill(make_spec(keep_journal="since_snapshot", times={"snapshot_s": 0.001}))
    if fault == "torn":
        last = list_parts(FILES.outcomes)[-1].path
        last.write_bytes(last.read_bytes() + b"\x30\0\0\0\x12")
    else:
        FILES.spec.write_text(FILES.spec.read_text().replace('"random"', '"uninstalled"'))
        journal = JournalReader(FILES.journal)
        started, header = journal.started(), journal.header(1)
        with closing(SegmentWriter(get_segment_path(FILES.journal, 1), header)) as first:
            first.append(encode(started._replace(spec=json.loads(FILES.spec.read_text()))))
    check_three_trials()


@pytest.mark.parametrize("fault", ["damaged", "missing"])
def test_trials_that_cannot_be_read_are_named_and_a_resume_writes_them_again(fault, capsys):
    start_and_kill(make_spec())
    if fault == "damaged":
        (part,) = list_parts(FILES.outcomes)
        data = part.path.read_bytes()
        part.path.write_bytes(data[:70] + bytes([data[70] ^ 1]) + data[71:])
    else:
        shutil.rmtree(FILES.outcomes)
    show("first")
    assert "outcomes" in capsys.readouterr().out
    with pytest.raises(BadInput, match="outcomes"):
        trial_checkpoints.list_best_trials(FILES, 2, so_far=True)
    with pytest.raises(BadInput, match="outcomes"):
        start_and_kill(make_spec({"extends": "first", "trials": 3, "method": "tpe"}), 1, "second")
    run_lifecycle.resume(FILES.path, open_pool=open_pool, stop=StopAfter(0))
    assert [trial.config["width"] for trial in trial_checkpoints.list_best_trials(FILES, 2, so_far=True)] == [7, 5]
    assert read_history(FILES.path).problems == []


@pytest.mark.parametrize("key", ["extends", *soak_only("start_from")])
def test_a_later_search_keeps_the_trials_that_it_read(key):
    start_and_kill(make_spec())
    spec = make_spec({key: "first", "trials": 3, "method": "tpe"})
    start_and_kill(spec, 1, "second")
    run_lifecycle.resume(FILES.path, open_pool=open_pool)
    folder = existing_run_detection.find_existing_run(spec, "second")
    shutil.rmtree(FILES.path)
    assert run_lifecycle.resume(folder, open_pool=open_pool).outcome == "done"
    assert replay(folder).same
    widths = [row["config.width"] for row in SearchResult.load("second").trials.to_pylist() if row["value"]]
    if key == "extends":
        assert (widths[:3], sorted(widths[3:])) == (WIDTHS[:3], sorted(WIDTHS[3:]))
    else:
        assert [trial.config["width"] for trial in read_search_spec(RunFolder(folder)).search.known] == WIDTHS[:3]


def test_a_checkpoint_that_is_freed_while_a_merge_reads_is_retried_or_named(monkeypatch):
    monkeypatch.setattr(trial_checkpoints, "RETRY_S", 0)
    start_and_kill(make_spec())
    earlier = SearchResult.load("first", so_far=True)
    FILES.values.rename("away")
    with pytest.raises(BadInput, match="replaced"):
        trial_checkpoints.list_best_trials(FILES, 2, so_far=True)
    Path("away").rename(FILES.values)
    copy = trial_checkpoints.copy_saved_checkpoint

    def finish_first(*arguments):
        run_lifecycle.resume(FILES.path, open_pool=open_pool)
        return copy(*arguments)

    monkeypatch.setattr(trial_checkpoints, "copy_saved_checkpoint", finish_first)
    assert [trial.config["width"] for trial in trial_checkpoints.list_best_trials(FILES, 2, so_far=True)] == [9, 8]
    with pytest.raises(BadInput, match="replaced"):
        _ = earlier.best_checkpoint


@pytest.mark.soak
def test_a_search_continues_when_its_log_is_deleted():
    faults = [after(1, partial(shutil.rmtree, FILES.outcomes)), after(3, crash)]
    with pytest.raises(Crash):
        run_lifecycle.start(make_spec(), open_pool=open_pool, name="first", observers=faults)
    assert len(read_stored_trials(FILES).rows) == 4


@pytest.mark.parametrize("method", soak_only("asha", "pbt", "successive_halving"))
def test_the_published_trials_of_a_task_equal_a_replay_after_every_batch(method, monkeypatch):
    monkeypatch.setattr("ripieno.orchestrator.search.trial_updates.REFRESH_S", 1e-9)

    def compare(batch, actions):
        published, replayed = read_stored_trials(FILES), read_stored_trials(FILES)
        replayed._read = LoggedTrials(
            TrialChanges(spec, restore_stored_core(read_run(FILES.path)).strategy).describe_all()
        )
        assert published.table.to_pylist() == replayed.table.to_pylist()

    spec = search_spec(FILES.state, method)
    watching = [SimpleNamespace(observe=compare)]
    run_lifecycle.start(spec, open_pool=make_virtual_opener(FAULTS), name="first", observers=watching)


@pytest.mark.soak
def test_the_best_models_of_a_task_are_those_that_its_end_writes():
    found = []
    stop = StopAfter(1)

    def export(top):
        found.extend(find_models(f"search:first/top:{top}", FILES.state, for_merge=True, so_far=True))
        stop.left = 0

    spec = search_spec(FILES.state, "random", keep=9)
    opener = make_virtual_opener()
    run_lifecycle.start(spec, open_pool=opener, name="first", stop=stop, observers=[after(4, partial(export, 2))])
    export(3)  # from the snapshot
    run_lifecycle.resume(FILES.path, open_pool=opener)
    assert len(found) == 5
    for model in found:
        (final,) = FILES.models.glob(f"*{model.path.name[2:]}")
        torch.testing.assert_close(load_file(model.path), load_file(final), rtol=0, atol=0)


def test_a_killed_experiment_is_read_and_merged(observers):  # noqa: F811
    observers.append(after(3, crash))
    with pytest.raises(Crash):
        make_tuner(train_with_tune, {"net": {"width": tune.grid_search(WIDTHS)}}).fit()
    with pytest.warns(UserWarning, match="so far"):
        analysis = tune.ExperimentAnalysis("search")
    assert [trial.status for trial in analysis.trials] == ["TERMINATED"] * 3 + ["RUNNING"]
    assert analysis.best_config == {"net": {"width": 7}}
    section = {"sources": ["search:./search/top:2"], "method": EQUAL, "model": {"classes": 3}, "so_far": True}
    outcome = run_checked({"task": f"{Points.__module__}:Points", "merge": section, **UNTRACKED})
    assert_is_mean(ripieno.load(outcome.run), [7, 5])


PROJECT = """
from ray.tune.schedulers import FIFOScheduler

class Scheduler(FIFOScheduler): ...
class Net: ...
class Diverged(Exception): ...

def train(config):
    if config["x"] == 1:
        raise Diverged("too far")
    return {"loss": abs(config["x"] - 2), "net": config["net"]()}
"""


@pytest.mark.parametrize("is_published", [True, *soak_only(False)])
def test_an_experiment_is_read_with_or_without_the_classes_in_its_configs(tmp_path, monkeypatch, is_published):
    (tmp_path / "own_classes.py").write_text(PROJECT)
    monkeypatch.syspath_prepend(tmp_path)
    own = import_module("own_classes")
    try:
        space = {"x": tune.grid_search([1, 2, 3]), "net": own.Net, "act": torch.nn.Tanh, "scale": np.float32(2)}
        tuner = make_tuner(own.train, space, scheduler=own.Scheduler())
        with pytest.warns(UserWarning, match="1 trials failed"):
            tuner.fit()
        if not is_published:
            shutil.rmtree(RunFolder(ripieno.runs(state="search")[0].folder).outcomes)
        del sys.modules["own_classes"]
        assert tuner.get_results()[1].config["net"] is sys.modules["own_classes"].Net
        assert isinstance(tuner.get_results()[0].error, sys.modules["own_classes"].Diverged)
    finally:
        del sys.modules["own_classes"]
    (tmp_path / "own_classes.py").unlink()
    results = tune.Tuner.restore("search").get_results()
    best = results.get_best_result()
    assert "own_classes" not in sys.modules
    assert (best.config["x"], best.config["act"], type(best.config["scale"])) == (2, torch.nn.Tanh, np.float32)
    assert "Net" in str(best.config["net"])
    assert "too far" in str(results[0].error)


@pytest.mark.soak
def test_an_experiment_that_was_killed_after_its_last_trial_has_all_results(observers):  # noqa: F811
    observers.append(after(2, crash))
    with pytest.raises(Crash):
        make_tuner(descend, {"lr": tune.grid_search([0.1, 0.2])}).fit()
    files = RunFolder(ripieno.runs(state="search")[0].folder)
    shutil.rmtree(files.outcomes)
    tune.Tuner.restore("search").fit()
    assert [trial.config for trial in trial_checkpoints.list_best_trials(files, 2)] == [{"lr": 0.2}, {"lr": 0.1}]


@pytest.mark.parametrize("name", ["pbt", *soak_only("asha")])
def test_an_experiment_continues_from_the_records_in_a_snapshot(observers, monkeypatch, name):  # noqa: F811
    def fit(folder):
        np.random.seed(0)
        run = {"checkpoint_config": tune.CheckpointConfig(num_to_keep=4), "stop": {"step": 60}}
        return make_tuner(descend, {"lr": tune.uniform(0, 0.5)}, run, folder, num_samples=3, **SETTINGS[name]()).fit()

    def describe(folder):
        trials = tune.ExperimentAnalysis(folder).trials
        return summarize(tune.Tuner.restore(folder).get_results()), [trial.metric_analysis["loss"] for trial in trials]

    assert summarize(fit("whole")) == describe("whole")[0]
    monkeypatch.setattr(run_lifecycle.SnapshotInterval, "is_due", lambda *_: observers[0].left == 2)
    observers.append(CrashAfter(20))
    with pytest.raises(Crash):
        fit("crashed")
    assert any(Path("crashed").glob("*/snapshots/*"))
    tune.Tuner.restore("crashed", descend).fit()
    assert describe("crashed") == describe("whole")


def test_the_scheduler_and_the_searcher_have_their_own_metrics(tmp_path):
    told = []

    class Rates(tune.search.Searcher):
        def suggest(self, trial_id):
            return {"lr": 0.1 if told else 0.5}

        def on_trial_complete(self, trial_id, result=None, error=False):
            told.append(result[self.metric])

    analysis = tune.run(
        descend,
        search_alg=Rates("step", "max"),
        scheduler=ASHAScheduler(metric="loss", mode="min", grace_period=2),
        num_samples=2,
        max_concurrent_trials=1,
        keep_checkpoints_num=1,
        checkpoint_score_attr="min-step",
        storage_path=str(tmp_path),
    )
    assert told == [90, 20]
    assert SearchResult.load("last", state=analysis.experiment_path).best_value == 90
    kept = [json.loads(file.read_text())[0] for file in Path(analysis.trials[0].path).glob("checkpoint_*/state")]
    assert sorted(kept) == [1, 9]


@pytest.mark.soak
def test_reading_plain_results_imports_no_scheduler(tmp_path, monkeypatch):
    (tmp_path / "own_classes.py").write_text(PROJECT)
    monkeypatch.syspath_prepend(tmp_path)
    scheduler = import_module("own_classes").Scheduler()
    try:
        make_tuner(descend, {"lr": tune.grid_search([0.1, 0.2])}, scheduler=scheduler).fit()
    finally:
        del sys.modules["own_classes"]
    assert len(tune.Tuner.restore("search").get_results()) == 2
    assert "own_classes" not in sys.modules
