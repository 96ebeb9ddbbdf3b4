"""The time of the checks that stand before a result, as a share of a run of a minute.

They cost the same in a run of any length. The difference between two runs is smaller than their noise, so the checks'
functions are timed alone, in runs of a few steps on data of full size.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, chdir
from pkgutil import resolve_name
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import structlog
import torch

from benchmarks.harness import Report, describe_range
from benchmarks.result_checks.short_runs import SPECS, write_tables
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.runs.lifecycle.multi_stage_run import run_chain
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.spec import Spec
from tests.support.digits_runs import open_inline_pool

CHECKS = {
    "ripieno.orchestrator.runs.preflight.check_held_out.inherit_splits": "splits, s",
    "ripieno.orchestrator.runs.preflight.check_held_out.check_held_out": "splits, s",
    "ripieno.trainers.training.worker_context.select_scored": "splits, s",
    "ripieno.trainers.dry_run.model_and_data_checks.check_model_calls": "transforms, s",
    "ripieno.trainers.training.task_interface.find_target_inverse": "transforms, s",
    "ripieno.trainers.operations.model_file_export._find_mismatch": "model file, s",
    "ripieno.orchestrator.merge.preflight_checks._check_other_arguments": "model file, s",
    "ripieno.orchestrator.merge.preflight_checks._check_rebuilt_members": "model file, s",
}
"""Each check's function, by the name under which it is called, with its column."""


def measure(*, quick: bool) -> Report:
    turns = 1 if quick else 3
    report = Report("result_checks", {"quick": quick, "turns": turns})
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    torch.set_num_threads(1)
    for name, spec in SPECS.items():
        times_s = [_time_checks(spec) for _ in range(turns)]
        shares = [100 * sum(turn.values()) / 60 for turn in times_s]
        slowest = times_s[shares.index(max(shares))]
        report.rows.append({"run": name, **slowest, **describe_range("of a minute, %", shares)})
    return report


def _time_checks(spec: Mapping[str, Any]) -> dict[str, float]:
    """Return the CPU seconds of each column. A check that another one calls counts twice."""
    times_s = dict.fromkeys(CHECKS.values(), 0.0)

    def add_timer(function: Callable[..., Any], column: str) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            start_s = time.process_time()
            result = function(*args, **kwargs)
            result = iter([*result]) if isinstance(result, Iterator) else result
            times_s[column] += time.process_time() - start_s
            return result

        return call

    with TemporaryDirectory() as folder, chdir(folder), ExitStack() as patches:
        write_tables()
        for path, column in CHECKS.items():
            patches.enter_context(patch(path, add_timer(resolve_name(path), column)))
        checked = check({**spec, "tracking": {"enabled": False}})
        outcome = run_chain(checked, do=_run_stage) if checked.then else _run_stage(checked)
    if outcome.outcome != "done":
        raise SystemExit(f"the run failed: {outcome.reason}")
    return times_s


def _run_stage(spec: Spec, run: str | None = None, parent: str = "") -> Outcome:
    return start(spec, open_pool=open_inline_pool, name=run, parent=parent)
