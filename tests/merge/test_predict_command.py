"""`ripieno predict` on Ray, killed in the middle."""

import pyarrow.parquet as pq
import pytest
import torch

import ripieno
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight import check
from tests.runs.test_kill_and_resume import PATIENCE_S, until
from tests.support.digits_runs import open_inline_pool
from tests.support.forked_command import start_command
from tests.support.predict_tasks import write_table

pytestmark = pytest.mark.e2e


@pytest.mark.timeout(600)
def test_a_killed_prediction_resumes_with_every_row_once(ray_cluster, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_table("own.csv", 100)
    given = {"task": "tests.support.predict_tasks:Held", "train": {"workers": 1}, "tracking": {"enabled": False}}
    start(check(given), open_pool=open_inline_pool, name="trained")
    points = write_table("new.csv", 1000, label="", seed=1)
    (tmp_path / "hold").touch()
    environment = {"RAY_ADDRESS": ray_cluster, "HOME": str(tmp_path)}
    where = {"output": tmp_path / "output", "folder": tmp_path, "environment": environment}
    with start_command(
        "predict", "trained", "new.csv", "--name", "cut", "--set", "predict.part_size=90", **where
    ) as first:
        until((tmp_path / "holding").exists, first)
    (tmp_path / "hold").unlink()
    assert len([*(tmp_path / "runs" / "cut" / "kept").glob("*.rows.*")]) == 7
    with start_command("resume", "cut", **where) as second:
        assert second.wait(PATIENCE_S) == 0, second.read_output()
    table = pq.read_table("runs/cut/results/predictions.parquet").to_pydict()
    assert (table["index"], table["id"]) == ([*range(1000)], [f"id-{number}" for number in range(1000)])
    torch.testing.assert_close(torch.tensor(table["score"]), ripieno.load("trained")(points)[:, 1].detach())
    assert len([*(tmp_path / "runs" / "cut" / "kept").glob("*.rows.*")]) == 12
