"""The part `adapter`: a LoRA adapter's training from start to exit, in a plain script and then in Ripieno."""

from __future__ import annotations

import time

from benchmarks.gpu.programs.models import BASE
from benchmarks.gpu.project import Project, require
from benchmarks.gpu.results import MEASURED, TOO_LARGE
from benchmarks.gpu.session import Comparison, Session
from benchmarks.gpu.workloads import ADAPTER, Workload, describe_shortage, save_base

PLAIN_S = 120.0
PLAIN_LIMIT_S, LIMIT_S = 180.0, 330.0
LOSS_TOLERANCE = 0.05
"""Relative. The sides draw other adapters and orders of samples."""


def measure_adapter(session: Session) -> None:
    for name in session.select(ADAPTER):
        workload = ADAPTER[name].shrink() if session.is_tiny else ADAPTER[name]
        if workload.gpu_gb > session.gpu_gb:
            session.add_row("adapter", name, TOO_LARGE, describe_shortage(session, workload.gpu_gb))
            continue
        try:
            _compare(session, name, workload)
        except Exception as error:
            session.add_failure("adapter", name, error)


def _compare(session: Session, name: str, workload: Workload) -> None:
    base = {BASE: str(save_base(session, workload.base))}
    spec = workload.make_spec(is_tiny=session.is_tiny)
    with Project(session, f"{name}-plain", PLAIN_LIMIT_S) as project:
        project.environment |= base
        began_s = time.monotonic()
        project.run("programs.plain_loops", project.write_spec(spec), str(0 if session.is_tiny else PLAIN_S))
        plain_s = time.monotonic() - began_s
        plain = project.read_result()
    print(f"{name}: the plain script took {plain['steps']} steps in {plain_s:.1f} s", flush=True)

    spec["train"] |= {"max_steps": plain["steps"]}
    del spec["train"]["epochs"]
    with Project(session, name, LIMIT_S) as project:
        project.environment |= base
        began_s = time.monotonic()
        outcome = project.run_spec(spec)
        ours_s = time.monotonic() - began_s
    require(outcome["rounds"] == plain["steps"], f"Ripieno took {outcome['rounds']} steps, and not {plain['steps']}")
    losses = Comparison(outcome["metrics"]["test_loss"], plain["test_loss"])
    note = f"{plain['steps']} steps; test loss {losses.ours:.3f} against {losses.plain:.3f}"
    require(abs(losses.ratio - 1) <= LOSS_TOLERANCE, f"{ours_s:.1f} s against {plain_s:.1f} s, but: {note}")
    session.add_row("adapter", name, MEASURED, note, time_ms=Comparison(1000 * ours_s, 1000 * plain_s))
