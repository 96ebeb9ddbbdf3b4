"""The time that confinement adds to a start: a confined user and a trusted one take turns at the same runs.

A start lasts from the controller's decision until the command's first line, or the Task's first batch. On the cluster,
the workers are on another host than the controller, where a run of each user keeps the shared imports loaded.
"""

from __future__ import annotations

import json
import sys
import time
from contextlib import chdir
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.harness import Report, describe_range
from benchmarks.testbed import Hosts, RayCluster, find_missing_requirement

USERS = ("trusted", "confined")
PATIENCE_S = 120.0
MARK = "began at "
TASK = f"""
import time, torch, ripieno

class Timed(ripieno.Task):
    def model(self):
        return torch.nn.Linear(4, 2)
    def data(self, split):
        x = torch.randn(64, 4, generator=torch.Generator().manual_seed(len(split)))
        return torch.utils.data.TensorDataset(x, (x[:, 0] > 0).long())
    def loss(self, model, batch):
        print({MARK!r}, time.time(), flush=True)
        return super().loss(model, batch)

def hold(config):
    print({MARK!r}, time.time(), flush=True)
    time.sleep(9000)
"""
RUNS: dict[str, dict[str, Any]] = {
    "command": {"command": {"args": ["date", f"+{MARK}%s.%N"]}},
    "Task": {"task": "timed:Timed", "train": {"workers": 1, "epochs": 1}},
}
HOLDER = {
    "search": {"objective": "timed:hold", "metric": "loss", "workers": 1, "trials": 1, "space": {"x": {"int": [0, 9]}}}
}


def measure_confinement(repetitions: int) -> Report:
    if missing := find_missing_requirement():
        sys.exit(missing)
    report = Report("controller_load", {"repetitions": repetitions, "engines": "real"})
    for count, place in enumerate(("one machine", "two hosts"), 1):
        with Hosts(count) as hosts:
            if count > 1:
                RayCluster(hosts, [0, 4])
            home, log = Path(hosts[0].environment["HOME"]), hosts.folder / "log"
            controller = ["ripieno", "controller", "--listen", f"{hosts[0].address}:0"]
            hosts[0].start([*controller, *(["--local"] * (count == 1))], log=log, cwd=home)
            program = [sys.executable, "-m", __name__, str(home), place, str(repetitions), str(hosts.folder / "rows")]
            if hosts[0].start(program, log=log, cwd=Path(__file__).parents[2]).wait():
                raise RuntimeError(log.read_text()[-5000:])
            report.rows += json.loads((hosts.folder / "rows").read_text())
    return report


def _take_turns(home: Path, place: str, repetitions: int) -> list[dict[str, Any]]:
    """Submit on the controller's host. The first run of each kind is not counted."""
    from ripieno import Client

    while not (home / "runs/controller/access.json").exists():
        time.sleep(0.2)
    operator, clients = Client(home / "runs"), {}
    operator.set_policy({"isolation": {"trusted_users": ["trusted"], "variables": ["TESTBED_ADDRESS"]}})
    for user in USERS:
        operator.admit(user).write(home / user)
        clients[user] = Client(access=home / user)

    def start(user: str, spec: dict[str, Any]) -> float:
        name = clients[user].submit({**spec, "tracking": {"enabled": False}}, local_checks=False)
        last_s = time.monotonic() + PATIENCE_S
        while MARK not in (log := clients[user].read(name)[0].decode()):
            if clients[user].run(name).status == "failed" or time.monotonic() > last_s:
                raise RuntimeError(log)
            time.sleep(0.5)
        run = clients[user].run(name) if spec is HOLDER else clients[user].wait(name)
        return float(log.partition(MARK)[2].split()[0]) - run.submitted_s - run.waited_s

    (home / "project").mkdir()
    (home / "project/timed.py").write_text(TASK)
    rows = []
    with chdir(home / "project"):
        for user in USERS if place == "two hosts" else ():
            start(user, HOLDER)
        for kind, spec in RUNS.items():
            _, *pairs = ([start(user, spec) for user in USERS] for _ in range(1 + repetitions))
            row = {"place": place, "run": kind}
            times = {
                f"{user}, s": median(times_s) for user, times_s in zip(USERS, zip(*pairs, strict=True), strict=True)
            }
            rows.append(row | times | describe_range("added, s", [confined - trusted for trusted, confined in pairs]))
    return rows


if __name__ == "__main__":
    Path(sys.argv[4]).write_text(json.dumps(_take_turns(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]))))
