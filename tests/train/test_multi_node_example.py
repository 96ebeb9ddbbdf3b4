"""examples/multi_node as its README has it: a Ray job on three testbed hosts, of which one is killed midway."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from huggingface_hub import constants, snapshot_download
from mlflow import MlflowClient

from benchmarks.testbed import Host, Hosts, RayCluster, find_missing_requirement
from benchmarks.testbed.ray_cluster import ROOT
from examples.fine_tuning.task import BASE
from ripieno.orchestrator.engine.core.messages import Event, EventBatch, Left, Result
from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome
from tests.support.remote_worker import wait_until

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.soak,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(bool(find_missing_requirement()), reason=find_missing_requirement()),
]

RUN = "distilgpt2"
KILL_AFTER_GRADIENTS = 34  # of 68


def read_events(folder: Path) -> list[Event]:
    batches = (
        record for record in JournalReader(RunFolder(folder).journal).records() if isinstance(record, EventBatch)
    )
    return [event for batch in batches for event in batch.events]


def count_gradients(folder: Path) -> int:
    return sum(int(event.metrics.get("gradients", 0)) for event in read_events(folder) if isinstance(event, Result))


def choose_victim(hosts: Hosts) -> Host:
    """Return a host whose worker is not the slow one, if possible one without the aggregator."""
    names = {host: {process.name() for process in host.list_processes()} for host in list(hosts)[1:]}
    return min(names, key=lambda host: ("worker-0" in names[host], "aggregator-0" in names[host]))


@pytest.mark.usefixtures("hub")
def test_distilgpt2_is_fine_tuned_with_a_slow_worker_and_a_lost_host(tmp_path: Path) -> None:
    snapshot_download(BASE, allow_patterns=["*.json", "merges.txt", "model.safetensors"], ignore_patterns="*/*")
    state, log = tmp_path / "runs", tmp_path / "job.log"
    with Hosts(4, 10e9) as hosts:
        for host in hosts:
            host.environment["HF_HUB_CACHE"] = constants.HF_HUB_CACHE
        cluster = RayCluster(hosts, [0, 3, 3, 3], jobs=True)
        run = ["python", "-m", "ripieno", "run", "examples/multi_node/train.yaml", "--name", RUN, "--state", state]
        submit = ["ray", "job", "submit", "--working-dir", ".", "--", *map(str, run)]
        job = hosts[0].start(submit, log=log, cwd=ROOT, environment={"RAY_ADDRESS": cluster.jobs_url})
        wait_until(
            lambda: job.poll() is not None or count_gradients(state / RUN) >= KILL_AFTER_GRADIENTS, within_s=1500
        )
        assert job.poll() is None, log.read_text()
        choose_victim(hosts).kill()
        assert job.wait(1500) == 0, log.read_text()

        report = tmp_path / "replay.json"
        replay = hosts[0].start(["ripieno", "replay", RUN, "--state", state, "--json"], log=report, cwd=ROOT)
        assert replay.wait() == 0, report.read_text()

    outcome = load_outcome(state / RUN)
    assert outcome is not None
    assert outcome.outcome == "done"
    assert any(isinstance(event, Left) for event in read_events(state / RUN))
    assert json.loads(report.read_text().splitlines()[-1])["weights_sha256"] == outcome.weights_sha256 != ""

    mlflow = MlflowClient(outcome.tracking_uri)
    assert mlflow.get_run(outcome.mlflow_run_id).info.status == "FINISHED"
    history = sorted(mlflow.get_metric_history(outcome.mlflow_run_id, "validation_loss"), key=lambda each: each.step)
    assert history[-1].value < history[0].value - 0.1
