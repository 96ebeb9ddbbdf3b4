"""Validate one mutated spec and, if it passes, build its core without processes, files or a cluster."""

from __future__ import annotations

import signal
import tempfile
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType

from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runs.state_machine_factory import build_core
from ripieno.orchestrator.runs.verb_registry import get_verb
from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask
from ripieno.orchestrator.runtime.workers.resource_reservations import list_initial_resources
from ripieno.orchestrator.spec import Spec, SpecInvalid, load
from tests.fuzz.spec_mutations import make_mutant

TIME_LIMIT_S = 30  # CPU time


class Hung(BaseException):
    """Validation took more than TIME_LIMIT_S."""


def find_crash(seed: int) -> str:
    """Return the traceback or the location of the hang that this seed's spec causes, or ""."""
    given, overrides = make_mutant(seed)
    try:
        with tempfile.TemporaryDirectory() as folder, _limit_time(TIME_LIMIT_S):
            if isinstance(given, str):
                file = Path(folder) / "spec.yaml"
                file.write_bytes(given.encode("utf-8", "surrogatepass"))
                spec = check(file, overrides)
            else:
                spec = check(given, overrides)
            _start(spec, Path(folder))
    except SpecInvalid as invalid:
        return _find_unreadable_message(invalid)
    except Exception, Hung:
        return traceback.format_exc()
    return ""


def _start(spec: Spec, folder: Path) -> None:
    """Do the first steps of a run with a valid spec."""
    saved = folder / "saved.json"
    saved.write_text(spec.model_dump_json(), encoding="utf-8")
    assert load(saved) == spec
    verb = get_verb(spec)
    verb.describe(spec)
    verb.plan(spec, LocalTask(spec))
    list_initial_resources(spec)
    if spec.merge is None or spec.merge.parents is not None:
        build_core(spec)


def _find_unreadable_message(invalid: SpecInvalid) -> str:
    """Return a description of the first message that is unprintable or too long, or ""."""
    for problem in invalid.problems:
        try:
            text = str(problem)
            text.encode()
        except Exception:
            return traceback.format_exc()
        if not problem.message.strip() or "\n" in problem.message or len(problem.message) > 3000:
            return f"no sentence: {problem.message[:300]!r}"
        if "could not be checked" in problem.message:
            return f"unforeseen: {problem.message}"
    return ""


@contextmanager
def _limit_time(seconds: int) -> Iterator[None]:
    def hung(signum: int, frame: FrameType | None) -> None:
        raise Hung

    before = signal.signal(signal.SIGPROF, hung)
    signal.setitimer(signal.ITIMER_PROF, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, before)
