"""`ripieno track sync` sends a run that MLflow missed, completely and correctly."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from shutil import copytree, ignore_patterns, rmtree

import pytest
from mlflow import MlflowClient

from ripieno.cluster.forkserver import Child
from ripieno.orchestrator.engine.journal.code_version import get_code_version
from ripieno.orchestrator.engine.journal.file_journal import FileJournal
from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.engine.journal.records import Ended, Started
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.replay.journal_replay import replay_actions
from ripieno.orchestrator.runs.replay.mlflow_sync import sync_tracking
from ripieno.orchestrator.runs.state_machine_factory import build_core
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.tracking import load_final, mlflow_writer_connection
from tests.support.digits_runs import StopAfter, digits_spec, make_virtual_opener, open_inline_pool
from tests.support.tracked_runs import expected_points, only_run, sqlite_uri, stored_points

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("forked_writers")]


def tracked(state: Path) -> Spec:
    """The MLflow database next to it has no runs."""
    sqlite_uri(state.parent)
    return make_spec(state)


def make_spec(state: Path) -> Spec:
    return Spec.model_validate({**digits_spec(state).model_dump(mode="json"), "tracking": {"experiment": "digits"}})


@contextmanager
def no_writers() -> Iterator[None]:
    """None can be started."""

    def unable(streams: tuple[int, int, int]) -> Child:
        raise OSError("there is no such program")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(mlflow_writer_connection, "_spawn_writer", unable)
        yield


@pytest.fixture(scope="module")
def unheard(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder of a run whose writer could not be started."""
    state = tmp_path_factory.mktemp("state") / "runs"
    with no_writers():
        outcome = start(tracked(state), open_pool=open_inline_pool, name="r-1")
    assert (outcome.outcome, outcome.mlflow_run_id) == ("done", "")
    return outcome.folder


def test_a_run_unknown_to_mlflow_is_synced_completely(unheard: Path) -> None:
    report = sync_tracking(unheard)
    assert report.complete, report.message
    assert sync_tracking(unheard) == report  # no duplicates and no warning
    client = MlflowClient(sqlite_uri(unheard.parent.parent))
    run = only_run(client, "digits")
    assert (run.info.status, run.data.tags["ripieno.outcome"]) == ("FINISHED", "done")
    losses = client.get_metric_history(run.info.run_id, "loss")
    assert len(losses) == max(metric.step for metric in losses)
    assert run.data.metrics["test_accuracy"] > 0.5
    assert len(run.outputs.model_outputs) == 1
    assert {"results/timing.png", "results/workers.arrow"} <= {
        file.path for file in client.list_artifacts(run.info.run_id, "results")
    }
    metrics = load_final(unheard)
    assert metrics is not None
    assert metrics.figures["run/goodput"] == 1.0
    assert metrics.figures.items() <= run.data.metrics.items()


def test_a_run_resumed_during_an_mlflow_outage_is_synced_in_parts_without_duplicates(
    tmp_path: Path,
) -> None:
    with no_writers():
        stop = StopAfter(60)
        stopped = start(
            tracked(tmp_path / "runs"), open_pool=make_virtual_opener(), observers=[stop], stop=stop, name="r-1"
        )
    assert stopped.outcome == "interrupted"
    first = sync_tracking(stopped.folder)
    assert first.complete, first.message
    client = MlflowClient(sqlite_uri(tmp_path))
    assert only_run(client, "digits").info.status == "KILLED"
    with no_writers():
        assert resume(stopped.folder, open_pool=make_virtual_opener()).outcome == "done"
    assert sync_tracking(stopped.folder).complete
    assert only_run(client, "digits").info.run_id == first.mlflow_run_id
    require_whole(client, stopped.folder)


def test_a_run_resumed_after_an_mlflow_outage_sends_the_missed_records(tmp_path: Path) -> None:
    with no_writers():
        stop = StopAfter(60)
        stopped = start(
            tracked(tmp_path / "runs"), open_pool=make_virtual_opener(), observers=[stop], stop=stop, name="r-1"
        )
    done = resume(stopped.folder, open_pool=make_virtual_opener())
    assert (done.outcome, [row for row in done.rows if row[0] == "not recorded"]) == ("done", [])
    require_whole(MlflowClient(sqlite_uri(tmp_path)), stopped.folder)


def require_whole(client: MlflowClient, folder: Path) -> None:
    """Assert that MLflow has each journaled round metric exactly once."""
    run = only_run(client, "digits")
    assert run.info.status == "FINISHED"
    spec = tracked(folder.parent)
    journal = JournalReader(RunFolder(folder).journal, "r-1")
    history = list(replay_actions(build_core(spec), journal.records(), get_code_version()))
    of_rounds = {(point.key, point.step, point.value) for point in expected_points(history)}
    stored = [(point.key, point.step, point.value) for point in stored_points(client, run.info.run_id)]
    assert of_rounds <= set(stored)
    assert len(stored) == len(set(stored))
    at_the_ends = {key for key, step, value in stored if (key, step, value) not in of_rounds}
    assert all(key.startswith(("run/", "loss")) for key in at_the_ends)


def copy_run(folder, name):
    files = RunFolder(folder.with_name(name))
    copytree(folder, files.path, ignore=ignore_patterns("journal", "mlflow.json", "outcome.json", "tracking.log"))
    with closing(FileJournal(files.journal, files.run)) as journal:
        for record in JournalReader(RunFolder(folder).journal).records():
            if isinstance(record, Started | Ended):
                journal.append(record._replace(run=name) if isinstance(record, Started) else record)
    return files


def test_metrics_are_sent_without_the_journals_events(unheard: Path) -> None:
    report = sync_tracking(copy_run(unheard, "r-outcomes").path)
    history = MlflowClient(sqlite_uri(unheard.parent.parent)).get_metric_history(str(report.mlflow_run_id), "round_s")
    assert (report.complete, len(history)) == (True, load_outcome(unheard).rounds)


def test_outcomes_that_are_lost_are_named_and_the_rest_is_sent(unheard: Path) -> None:
    files = copy_run(unheard, "r-lost")
    rmtree(files.outcomes)
    report = sync_tracking(files.path)
    assert not report.complete
    assert all(part in report.message for part in ("outcomes", files.run))
    client = MlflowClient(sqlite_uri(unheard.parent.parent))
    run = client.get_run(str(report.mlflow_run_id))
    assert "round_s" not in run.data.metrics
    assert run.data.metrics["test_accuracy"] > 0.5
    assert len(run.outputs.model_outputs) == 1
