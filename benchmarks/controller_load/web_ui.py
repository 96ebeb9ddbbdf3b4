"""The time for which Chromium waits for a page of the web UI, at two sizes that are measured in turn.

The UI, the controller's service and the runs' files are real. The listed runs have only a start and an end, and the
workers of the long run are stubs. Each first visit has a new `ripieno ui` process and an empty browser cache.
"""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from playwright.sync_api import Browser

from benchmarks.harness import Report
from benchmarks.scalability.control_plane import StepLimit, make_spec, open_virtual_pool
from ripieno.cluster.shared_memory import SharedFolder
from ripieno.orchestrator.controller.admission_control import AdmissionRules
from ripieno.orchestrator.controller.grpc_service import ServiceSettings, serve_rpcs
from ripieno.orchestrator.controller.heartbeats import Heartbeats
from ripieno.orchestrator.controller.run_queue import Entry, Queue
from ripieno.orchestrator.engine.journal.file_journal import FileJournal
from ripieno.orchestrator.engine.journal.records import Ended, Started
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.tensor_store.shared_memory_store import SharedValues
from ripieno.orchestrator.engine.worker_pools.in_process_pool import InlinePool
from ripieno.orchestrator.records.summary.run_outcome_file import save_outcome
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.runs.client.credentials_file import FILE
from ripieno.orchestrator.runs.client.run_status import Status
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.search.trials.search_trial_worker import make_debug_executor
from ripieno.orchestrator.spec import Spec
from tests.support.browser import CHROMIUM, LAST_CHART, open_ui_page, open_window, start_browser

AWAIT_ELEMENT = """selector => new Promise((found, fail) => {
    setInterval(() => document.querySelector(selector) && found(), 10);
    setTimeout(fail, 300000, `${selector} did not appear`);
})"""  # Playwright's own wait polls only twice a second

PAGES = {
    "list of runs": ("/", 1),
    "run, by steps": ("/runs/train", 10),
    "finished search, by trials": ("/runs/search", 1),
    "unfinished search, by trials": ("/runs/unfinished", 1),
}
"""The URL of each page, and its size as a multiple of the number of runs."""


def measure_web_ui(runs: int, repeats: int) -> Report:
    if CHROMIUM is None:
        sys.exit("This benchmark needs Chromium: apt-get install chromium")
    with TemporaryDirectory() as folder:
        states = {size: Path(folder, str(size)) for size in (runs // 10, runs)}
        for size, state in states.items():
            _write_runs(state, size)
        return _measure_pages(states, repeats)


def _measure_pages(states: Mapping[int, Path], repeats: int) -> Report:
    report = Report("controller_load", {"part": "ui", "repeats": repeats})
    with ExitStack() as stack, start_browser() as browser:
        for queue in map(Queue, states.values()):
            settings = ServiceSettings("127.0.0.1:0", AdmissionRules({"CPU": 4}))
            stack.enter_context(serve_rpcs(queue, Heartbeats(), settings, queue.folder / FILE))
        for name, (path, factor) in PAGES.items():
            pairs = [[_visit(browser, state, path) for state in states.values()] for _ in range(repeats)]
            small, large = ({key: median(pair[n][key] for pair in pairs) for key in pairs[0][n]} for n in range(2))
            report.rows += [
                {"page": name, "size": size * factor, **row} for size, row in zip(states, (small, large), strict=True)
            ]
    return report


def _visit(browser: Browser, state: Path, path: str) -> dict[str, float]:
    """Time the first visit, the reading of everything, and a later visit. A visit ends with the last row or chart."""
    with _start_ui(state) as url, open_window(browser) as page:

        def open_page() -> float:
            page.goto("about:blank")
            began_s = time.monotonic()
            open_ui_page(page, url, path)
            page.evaluate(AWAIT_ELEMENT, "#runs tr:nth-child(50)" if path == "/" else LAST_CHART)
            return time.monotonic() - began_s

        first_s, shown_s = open_page(), time.monotonic()
        page.wait_for_selector("#unread:empty", state="attached")
        read_s = first_s + time.monotonic() - shown_s
        return {"first_s": first_s, "read_s": read_s, "later_s": open_page()}


@contextmanager
def _start_ui(state: Path) -> Iterator[str]:
    command = [sys.executable, "-m", "ripieno", "ui", "--listen", "127.0.0.1:0", "--state", str(state)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as ui:
        assert ui.stdout is not None
        try:
            yield ui.stdout.readline().split()[-1]
        finally:
            ui.kill()


def _write_runs(state: Path, count: int) -> None:
    """Write `count` finished runs, two searches with that many trials, and a run with ten times as many steps."""
    queue, train = Queue(state), make_spec(str(state), 8, 30.0)
    spec = train.model_dump(mode="json")
    for number in range(count):
        files, at_s = RunFolder(state / f"r-{number}"), time.time() - 60.0 * (count - number)
        with closing(FileJournal(files.journal, files.run)) as journal:
            journal.append(Started(files.run, spec, "", "", {}, 0, ""))
            journal.append(Ended("done", "", "", ""))
        save_outcome(
            Outcome(files.run, files.path, "done", {"test_loss": number % 97 / 97}, 1, 1.0, "epochs", 9.0, 1.0)
        )
        queue.add(
            Entry(
                run=files.run,
                spec=spec,
                cwd="",
                folder="",
                kind="CPU",
                submitted_s=at_s,
                since_s=at_s,
                user=f"user{number % 50}",
                status=Status.DONE,
            )
        )
    steps, trials = StepLimit(10 * count), StepLimit(count)
    start(train, open_pool=open_virtual_pool, observers=[steps], stop=steps, name="train")
    start(_make_search(state, count), open_pool=_open_trial_pool, name="search")
    start(
        _make_search(state, 2 * count), open_pool=_open_trial_pool, observers=[trials], stop=trials, name="unfinished"
    )


def _make_search(state: Path, trials: int) -> Spec:
    search = {
        "objective": f"{__name__}:compute_loss",
        "metric": "loss",
        "method": "random",
        "workers": 1,
        "trials": trials,
    }
    space = {name: {"float": [0, 1]} for name in "xyz"}
    return Spec.model_validate(
        {"search": {**search, "space": space}, "state": str(state), "tracking": {"enabled": False}}
    )


def compute_loss(config: Mapping[str, float]) -> dict[str, float]:
    return {"loss": (config["x"] - 0.3) ** 2 + config["y"] / 10}


def _open_trial_pool(started: Started, spec: Spec, values: SharedFolder) -> InlinePool:
    return InlinePool(1, make_debug_executor(spec, started, SharedValues(values)))
