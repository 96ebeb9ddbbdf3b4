"""`ripieno resume`, also with `--set`, for a run that the controller manages."""

from __future__ import annotations

from pathlib import Path

import pytest

from ripieno.orchestrator.runs.client.controller_client import Client
from ripieno.orchestrator.runs.client.errors import Refused
from tests.cli.test_commands import ripieno
from tests.controller.test_grpc_service import DIGITS
from tests.controller.test_nodes import speed_up_nodes, start_team

TASK = """
import os

import torch
from ripieno import Task


class Tight(Task):
    def model(self):
        return torch.nn.Linear(4, 2)

    def data(self, split):
        x = torch.randn(64, 4, generator=torch.Generator().manual_seed(len(split)))
        return torch.utils.data.TensorDataset(x, (x[:, 0] > 0).long())

    def loss(self, model, batch):
        if os.path.exists("runs/tight.2-train") and model.training and len(batch[0]) > 4:
            raise torch.OutOfMemoryError("CUDA out of memory")
        return super().loss(model, batch)
"""


@pytest.fixture
def failed(controlled):
    controlled.client.submit({**DIGITS, "train": {"workers": 2}}, name="a")
    controlled.queue.change("a", status="failed", served_s=5.0)
    return controlled


def test_the_changes_reach_the_queue_and_are_admitted_again(failed):
    keys = ["--set", "resources.per_worker.cpu=1.5", "--set", "train.micro_batch_size=4"]
    code, _, error = ripieno("resume", "a", "--state", str(failed.queue.state), *keys)
    assert code == 0, error
    entry = failed.queue.get("a")
    assert (entry.status, entry.each, entry.spec["train"]) == ("waiting", 1.5, {"workers": 2, "micro_batch_size": 4})
    with pytest.raises(Refused, match="ripieno pause a"):
        failed.client.resume("a", overrides=["evaluation_batch_size=2"])


@pytest.mark.parametrize(
    ("override", "cause"),
    [
        ("train.epochs=9", "train.epochs"),
        ("task=other:Task", "task"),
        ("schedule.priority=900", "schedule.priority"),
        ("evaluation_batch_size=0", "evaluation_batch_size"),
        ("evaluation_batch_size", "KEY=VALUE"),
        ("resources.per_worker.cpu=[", "--set resources"),
        ("resources.per_worker.cpu=64", "CPUs"),
        ("resources.per_worker.gpu=1", "GPU"),
        (f"resources.per_worker.cpu={'1' * 10_000}", "characters"),
    ],
    ids=lambda text: text[:30],
)
def test_a_refused_change_leaves_the_run_as_it_was(failed, override, cause):
    before = failed.queue.get("a")
    with pytest.raises(Refused, match=cause):
        failed.client.resume("a", overrides=[override])
    assert failed.queue.get("a") == before


@pytest.mark.parametrize("status", ["running", "stopping"])
def test_a_resume_just_after_a_pause_stays_in_the_queue(failed, status):
    failed.queue.change("a", status=status, wish="pause")
    code, _, error = ripieno("resume", "a", "--state", str(failed.queue.state))
    assert (code, failed.queue.get("a").wish) == (0, "run"), error


def test_a_resubmission_gives_an_idle_run_the_resources_and_memory_keys_of_its_spec(failed):
    (failed.queue.state / "a" / "journal").mkdir(parents=True)
    spec = {**DIGITS, "train": {"workers": 2}}
    failed.client.resume("a", overrides=["resources.per_worker.cpu=1.5", "train.micro_batch_size=4"])
    failed.queue.change("a", status="failed")
    with pytest.raises(Refused, match="different spec"):
        failed.client.submit(spec, name="a", overrides=["train.epochs=7"])
    failed.client.submit(spec, name="a", overrides=["evaluation_batch_size=2"])
    entry = failed.queue.get("a")
    assert (entry.status, entry.each) == ("waiting", 1)
    assert (entry.spec["train"], entry.spec["evaluation_batch_size"]) == ({"workers": 2}, 2)


def test_a_ray_job_keeps_room_for_its_entry_point(controlled):
    job = {"args": ["true"], "ray": {"entrypoint_num_cpus": 2}}
    controlled.client.submit({"command": job, "resources": {"per_worker": {"cpu": 2}}}, name="job")
    controlled.queue.change("job", status="failed")
    with pytest.raises(Refused, match="entry point"):
        controlled.client.resume("job", overrides=["resources.per_worker.cpu=1"])


def test_only_its_owner_changes_a_run(failed, tmp_path):
    failed.client.admit("ann").write(tmp_path / "ann.json")
    before = failed.queue.get("a")
    with pytest.raises(Refused, match="ann"):
        Client(access=tmp_path / "ann.json").resume("a", overrides=["evaluation_batch_size=2"])
    assert failed.queue.get("a") == before


@pytest.mark.e2e
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_chain_that_failed_for_memory_finishes_with_smaller_micro_batches(tmp_path, monkeypatch):
    speed_up_nodes(monkeypatch)
    with start_team(tmp_path, [0]) as team:
        Path("tight_task.py").write_text(TASK)
        train = {"workers": 1, "epochs": 1, "batch_size": 16, "micro_batch_size": 16}
        team.submit("tight", gpu=0, task="tight_task:Tight", train=train, then=[{"train": train}])
        assert "micro_batch_size" in team.client.wait("tight").outcome.reason
        team.client.resume("tight", overrides=["then.0.train.micro_batch_size=4", "evaluation_batch_size=8"])
        team.finish("tight")
