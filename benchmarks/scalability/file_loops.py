"""Loops over files: run folders, journal entries, and result tables and plots."""

from __future__ import annotations

import json
from pathlib import Path

import torch

from benchmarks.scalability.loop_interface import Loop, Run
from ripieno.orchestrator.engine.core.messages import EventBatch, Ref, Result, Row
from ripieno.orchestrator.engine.journal.file_journal import FileJournal
from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.federate.results.tables import draw_histogram, write_partition, write_rounds
from ripieno.orchestrator.records.run_status import list_all_runs
from ripieno.orchestrator.records.trial_table_rows import TrialRow
from ripieno.orchestrator.search.results.tables import SearchObjectives, write_trial_files
from ripieno.trainers.data.client_partition import count_client_labels


def _runs(size: int, folder: Path) -> Run:
    for number in range(size):
        run = folder / f"r-{number:06x}"
        run.mkdir()
        (run / "spec.json").write_text(json.dumps({"task": "task:Digits", "train": {"workers": 4}}))

    def run_() -> int:
        return len(list_all_runs(folder))

    return run_


def _make_batch(number: int) -> EventBatch:
    result = Result(number, 1, "worker-7", {"gradient": Ref(f"{number}.gradient")}, {"loss": 0.4}, 0.01, float(number))
    return EventBatch(float(number), (result,))


def _appends(size: int, folder: Path) -> Run:
    def run() -> int:
        journal = FileJournal(folder, "growth", segment_bytes=1 << 18)
        for number in range(size):
            journal.append(_make_batch(number))
        journal.close()
        return size

    return run


def _read(size: int, folder: Path) -> Run:
    _appends(size, folder)()
    return lambda: sum(1 for _ in JournalReader(folder, "growth").records())


def _tails(size: int, folder: Path) -> Run:
    """Prepare to read the last hundred records, as on resume and at the end of a run."""
    _appends(size, folder)()
    return lambda: sum(1 for _ in JournalReader(folder, "growth").records(size - 100))


def _rounds(size: int, folder: Path) -> Run:
    """Prepare a federation with ten clients per round, and as many clients as rounds."""
    rows = [
        Row(
            number,
            {
                "round": float(number),
                "loss": 1.0,
                "loss_min": 0.5,
                "loss_max": 1.5,
                "coherence": 0.1,
                "gamma": 1.0,
                **{f"lambda.{(number * 10 + client) % size}": 0.1 for client in range(10)},
            },
        )
        for number in range(1, size + 1)
    ]

    def run() -> int:
        write_rounds(rows, folder)
        return size

    return run


def _clients(size: int, folder: Path) -> Run:
    labels = torch.arange(size * 10) % 10
    parts = torch.arange(size * 10).view(size, 10).unbind()

    def run() -> int:
        histogram = count_client_labels(parts, labels)
        value = {"sizes": torch.full((size,), 10), "indices": torch.arange(size * 10), "labels": torch.arange(10)}
        write_partition({**value, "histogram": histogram}, folder / "partition.arrow")
        draw_histogram(histogram, torch.arange(10), folder / "partition.png")
        return size

    return run


def _trials(size: int, folder: Path) -> Run:
    rows = [
        TrialRow(
            number, number + 1, "done", number / size, 9.0, 1.0, "worker-0", 0.0, 1.0, {"optimizer.lr": 0.1},
            [(epoch, number / size * epoch / 9) for epoch in range(1, 10)],
        )
        for number in range(size)
    ]  # fmt: skip

    def run() -> int:
        write_trial_files(rows, SearchObjectives("accuracy", "max"), 0, folder)
        return size

    return run


FILES = (
    Loop("runs in a folder, listed", _runs),
    Loop("wakes, journalled", _appends),
    Loop("wakes, read", _read),
    Loop("journal entries before the last hundred", _tails, "at most one segment of 8 MB is skipped"),
    Loop("rounds of a federation, as tables and plots", _rounds),
    Loop("clients, as a table and a plot", _clients),
    Loop("trials, as a table and a plot", _trials),
)
