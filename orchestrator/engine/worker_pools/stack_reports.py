"""The saved stacks of a command's processes, with the rank that differs."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

from ripieno.cluster.stack_dumps import ProcessStack, find_differing_rank
from ripieno.cluster.text_sanitizing import sanitize_text
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.storage.safe_file_writes import write_durably

KEPT_REPORTS = 20


def compare_ranks(processes: Sequence[ProcessStack]) -> str:
    """Return a clause that names the rank that differs, or says that none does."""
    names = []
    samples = []
    for name, process in zip(_name_processes(processes), processes, strict=True):
        if process.rank and process.sample:
            names.append(name)
            samples.append(process.sample)
    if not samples:
        return "no rank has a Python stack"
    if len(samples) == 1:
        return f"{names[0]}: {samples[0].describe()}"
    if (index := find_differing_rank(samples)) is not None:
        return f"{names[index]} differs from the other ranks: {samples[index].describe()}"
    return f"none of the {len(samples)} ranks stands out"


def save_report(files: RunFolder, headline: str, processes: Sequence[ProcessStack]) -> Path:
    """Write a report, in which processes with equal stacks share an entry, and delete old ones. Raises OSError."""
    groups = defaultdict[tuple[str, ...], list[str]](list)
    named = zip(_name_processes(processes), processes, strict=True)
    for name, process in sorted(named, key=lambda pair: not pair[1].rank):
        groups[_format_stack(process)].append(name)
    now = datetime.now(UTC)
    lines = [f"Stacks of {files.run} at {now:%Y-%m-%d %H:%M:%S} UTC, most recent call first", headline]
    for stack, names in groups.items():
        lines += ["", *names, *stack]
    files.stacks.mkdir(exist_ok=True)
    file = files.stacks / f"{now:%Y%m%d-%H%M%S-%f}.txt"
    write_durably(file, [f"{sanitize_text(line)}\n".encode() for line in lines])
    for old in list_reports(files)[:-KEPT_REPORTS]:
        old.unlink()
    return file


def list_reports(files: RunFolder) -> list[Path]:
    """Return a run's reports, oldest first."""
    return sorted(files.stacks.glob("*.txt"))


def _format_stack(process: ProcessStack) -> tuple[str, ...]:
    if process.sample is None:
        return ("  no Python stack",)
    return tuple(f"  File {frame}" for frame in process.sample.frames) or (f"  {process.sample.describe()}",)


def _name_processes(processes: Sequence[ProcessStack]) -> list[str]:
    """Name each process by its rank, unless several have that one, as after `torch.multiprocessing.spawn`."""
    counts = Counter(process.rank for process in processes if process.rank)
    names = []
    for process in processes:
        name = f"rank {process.rank}" if counts[process.rank] == 1 else process.program
        names.append(f"{name} (process {process.pid} on {process.host})")
    return names
