"""The pages of the web UI. Their content is collected again on every poll."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple, Protocol

import yaml

from ripieno.orchestrator.client.controller_client import Client
from ripieno.orchestrator.client.credentials_file import ControllerUnreachable
from ripieno.orchestrator.client.errors import Refused
from ripieno.orchestrator.client.response_types import SubmittedRun
from ripieno.orchestrator.client.run_status import FINISHED_STATUSES
from ripieno.orchestrator.errors import BadInput, RipienoError
from ripieno.orchestrator.html_report.run_charts_and_metrics import (
    build_run_charts,
    collect_details,
    load_tables,
    select_headline_metrics,
)
from ripieno.orchestrator.progress import Frame
from ripieno.orchestrator.replay.federated_site_status import SiteStatus
from ripieno.orchestrator.replay.run_status import Run
from ripieno.orchestrator.replay.stored_run_reader import list_stage_folders
from ripieno.orchestrator.result_files.chart_types import Chart
from ripieno.orchestrator.storage.run_folder import RunFolder
from ripieno.orchestrator.text_formatting import format_duration
from ripieno.orchestrator.ui import run_page
from ripieno.orchestrator.ui.run_data_cache import RunObserver, Source
from ripieno.orchestrator.ui.run_list_page import build_overview
from ripieno.orchestrator.verbs.search.results.trial_table_rows import TRIALS

READ_S = 0.3
"""Maximum time spent reading journals before a page shows what it has."""

MAX_FOLLOWED = 3
"""Maximum number of running runs whose metrics the overview shows."""

UNFINISHED = ("running", "stopped")
"""Statuses for which the controller may know more than the run's files."""

LOG_BYTES = 20_000


class PageContent(NamedTuple):
    """A page's content at one moment.

    Attributes:
        sections: Content by section name.
        draw: Function that builds the charts, which is slower. None if the page has no charts.
        complete: False while there is more to read.
    """

    sections: Mapping[str, Any]
    draw: Callable[[], Sequence[Chart]] | None = None
    complete: bool = True


class Page(Protocol):
    """A page open in one browser window, used by one thread at a time."""

    title: str

    def collect(self) -> PageContent:
        """Return the current content. Raises RipienoError if there is nothing to show."""


class NoSuchPage(BadInput):
    """The requested run is unknown. `unreachable` explains why it may exist anyway, or is ""."""

    def __init__(self, run: str, unreachable: str) -> None:
        super().__init__(run, unreachable)
        self.run, self.unreachable = run, unreachable

    def __str__(self) -> str:
        return f"Run {self.run!r} was not found. {self.unreachable}".rstrip()


class OverviewPage:
    """The overview page. `limit` limits the number of finished runs."""

    title = "Runs"

    def __init__(self, source: Source, client: Client, limit: int) -> None:
        self._source, self._client, self._limit = source, client, limit

    def collect(self) -> PageContent:
        source, queue = self._source, self._source.queue(self._client)
        runs = () if source.is_remote else source.known.list_runs(READ_S)
        complete = source.is_remote or len(runs) == source.known.count
        frames = dict[str, Frame]()
        for run in [run for run in runs if run.status == "running"][:MAX_FOLLOWED]:
            with suppress(RipienoError):
                followed = source.followers.get(run.folder)
                if followed.read_more(READ_S):
                    frames[run.name] = followed.read_state(RunObserver.frame)
                else:
                    complete = False
        cluster = source.cluster(self._client)
        return PageContent(build_overview(queue, runs, frames, cluster, time.time(), self._limit), complete=complete)


class JournalContent(NamedTuple):
    """Content read from a run's journal.

    Attributes:
        frame: Progress, while the run is running.
        best: Best trials of a search.
        results: Headline metrics, once the run has ended.
        problem: Reason why the journal cannot be read, or "".
        up_to_s: Run time read so far, or None once everything has been read.
    """

    draw: Callable[[], Sequence[Chart]] = tuple
    frame: Frame | None = None
    sites: Sequence[SiteStatus] = ()
    best: Sequence[run_page.BestTrial] = ()
    results: Mapping[str, str] = {}
    problem: str = ""
    up_to_s: float | None = None


class RunPage:
    """The page of one run, whose full name is the title."""

    def __init__(self, source: Source, client: Client, name: str) -> None:
        self._source, self._client, self.title = source, client, name
        self._was_submitted = True
        self._details: tuple[str, Mapping[str, str]] = "", {}  # cached details, and the status that they describe

    def collect(self) -> PageContent:
        queued, unreachable = self._query_controller()
        run = None if self._source.is_remote else self._source.known.find(self.title)
        if run is None and queued is None:
            raise NoSuchPage(self.title, unreachable)
        read = JournalContent() if run is None else self._read(run)
        frame = read.frame if queued is None or queued.status in FINISHED_STATUSES else queued.frame
        sections = {
            "problem": (unreachable if run is None or run.status in UNFINISHED else "") or read.problem,
            "heading": run_page.build_heading(self.title, run, queued, [] if run is None else _list_stages(run)),
            "asks": (self.title, [*run_page.list_actions(queued)]),
            "now": None if frame is None else run_page.build_progress(frame),
            "results": read.results,
            "unread": "" if read.up_to_s is None else format_duration(read.up_to_s),
            "best": read.best,
            "drawn": (),
            "workers": [] if frame is None else run_page.build_worker_rows(frame.lines),
            "sites": run_page.build_site_rows(read.sites),
            "log": self._log(queued),
            "details": self._read_details(run, queued),
        }
        return PageContent(sections, read.draw, complete=read.up_to_s is None)

    def _query_controller(self) -> tuple[SubmittedRun | None, str]:
        if self._was_submitted:
            with suppress(Refused):
                return self._source.fetch_submitted(self._client, self.title)
            self._was_submitted = False
        return None, ""

    def _read(self, run: Run) -> JournalContent:
        continues = run.status == "running"
        try:
            followed = self._source.followers.get(run.folder)
            complete = followed.read_more(READ_S)
        except RipienoError as error:
            return JournalContent(problem=str(error))

        tables = load_tables(RunFolder(run.folder).results) or followed.tables()
        return JournalContent(
            draw=lambda: followed.read_state(lambda observer: build_run_charts(run, observer.history, tables)),
            frame=followed.read_state(RunObserver.frame) if continues and complete else None,
            best=run_page.list_best_trials(tables[TRIALS]) if TRIALS in tables else (),
            sites=followed.read_state(lambda observer: observer.sites.list_statuses(RunFolder(run.folder))),
            results={}
            if continues
            else followed.read_state(lambda observer: select_headline_metrics(run, observer.history)),
            up_to_s=None if complete else followed.read_state(lambda observer: observer.history.elapsed_s),
        )

    def _log(self, queued: SubmittedRun | None) -> str:
        if queued is not None:
            with suppress(Refused, ControllerUnreachable):
                text = self._client.read_end(self.title, LOG_BYTES)
                return text[text.find(b"\n") + 1 if len(text) == LOG_BYTES else 0 :].decode(errors="replace")
        return ""

    def _read_details(self, run: Run | None, queued: SubmittedRun | None) -> Mapping[str, str]:
        """Return the collapsible texts, which are cached until the status changes."""
        status = run.status if run is not None else str(queued.status) if queued is not None else ""
        if status != self._details[0]:
            texts: Mapping[str, str] = {}
            if run is not None:
                with suppress(RipienoError):
                    texts = collect_details(run, self._source.describe_run(run.folder))
            elif queued is not None:
                texts = {"Spec": yaml.safe_dump(dict(queued.spec), sort_keys=False, allow_unicode=True)}
            self._details = status, texts
        return self._details[1]


def _list_stages(run: Run) -> Sequence[str]:
    """Return the names of a chain's started stages."""
    if run.spec.get("then"):
        with suppress(RipienoError):
            return [stage.name for stage in list_stage_folders(run.folder)]
    return []
