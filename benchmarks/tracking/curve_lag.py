"""`--part lag`: how far an MLflow server on PostgreSQL is behind 64 trials that report three metrics every second.

The trials are shell commands, so that they leave this machine's cores to the engine, the server and the database. Each
reports its own clock. A report's lag ends when a query of the database first finds it, and every report counts.
"""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, chdir
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from urllib.request import urlopen

import psycopg

from benchmarks.harness import Report
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runtime.workers.worker_launch import open_remote_pool
from ripieno.orchestrator.search.trial_workers import describe_trial_workers
from ripieno.orchestrator.spec import Spec
from ripieno.testing.local_launcher import LocalProcesses
from tests.support.mlflow_server import MlflowServer
from tests.support.postgresql import Server
from tests.support.tracked_runs import until

POLL_S = 0.5
SCRIPT = """
for step in $(seq $1); do
    sleep 1
    printf 'RIPIENO_METRICS {"loss": %s, "accuracy": %s, "clock_s": %s}\\n' $0 $step $(date +%s.%N)
done
"""


def measure_lag(*, quick: bool) -> Report:
    trials, reports = (8, 15) if quick else (64, 90)
    with ExitStack() as stack:
        database = Server(Path(stack.enter_context(TemporaryDirectory())))
        database.start()
        stack.callback(database.stop)
        folder = Path(stack.enter_context(TemporaryDirectory()))
        stack.enter_context(chdir(folder))
        server = MlflowServer(folder, database=database.url)
        server.start()
        stack.callback(server.stop)
        until(server.healthy, 120)
        urlopen(f"{server.uri}/api/2.0/mlflow/experiments/get?experiment_id=0").close()  # creates the tables
        lags_s = _watch_search(_build_spec(server.uri, trials, reports), database.url.replace("+psycopg", ""))
    assert len(lags_s) == trials * reports
    row = {"trials": trials, "reports": len(lags_s), "median lag, s": median(lags_s), "longest lag, s": max(lags_s)}
    return Report("tracking", {"quick": quick, "part": "lag", "store": "server on PostgreSQL, fsync off"}, [row])


def _build_spec(uri: str, trials: int, reports: int) -> Spec:
    search = {
        "command": ["sh", "-c", SCRIPT, "{x}", str(reports)],
        "space": {"x": {"float": [0, 1]}},
        "metric": "loss",
        "method": "random",
        "trials": trials,
        "workers": 1,
        "trial_resources": {"cpu": 1 / trials},
    }
    return Spec.model_validate({"search": search, "tracking": {"uri": uri, "trial_runs": "all"}})


def _watch_search(spec: Spec, database: str) -> list[float]:
    """Run a search, and return the lag of each report."""
    lags_s: dict[tuple[str, int], float] = {}
    with ThreadPoolExecutor(1) as thread, psycopg.connect(database, autocommit=True) as connection:
        search = thread.submit(
            start,
            spec,
            open_pool=partial(open_remote_pool, launcher=LocalProcesses(), describe=describe_trial_workers),
        )
        is_over = False
        while not is_over:
            is_over = search.done()
            rows = connection.execute("SELECT run_uuid, step, value FROM metrics WHERE key = 'clock_s'").fetchall()
            now_s = time.time()
            for run, step, reported_s in rows:
                lags_s.setdefault((run, step), now_s - reported_s)
            time.sleep(POLL_S)
    assert search.result().outcome == "done", search.result().reason
    return [*lags_s.values()]
