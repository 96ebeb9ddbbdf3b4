"""The objects that a script hands to the run that it starts or resumes, beside the spec."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path

from ripieno.orchestrator.search.methods.advisor_interface import Advisor

ADVISOR = "advisor"
"""Name of the run's input that holds the pickled advisor."""


@dataclass
class Handover:
    """The objects that a script passes to its run, and the flags that the run sets.

    Attributes:
        advisor: None in a run without one.
        replace_objective: For a resumed run: returns the pickled objective that takes the place of the stored one.
        prepare: Called with the run's folder and tracking URI before the advisor is opened.
        was_opened: The run has used the advisor. It has not if it was already finished.
        was_interrupted: Ctrl-C has stopped the run.
    """

    advisor: Advisor | None
    replace_objective: Callable[[bytes], bytes] | None = None
    prepare: Callable[[Path, str], None] = lambda folder, uri: None
    was_opened: bool = False
    was_interrupted: bool = False


current_handover: ContextVar[Handover | None] = ContextVar("handover", default=None)


@contextmanager
def hand_over(handover: Handover) -> Iterator[Handover]:
    token = current_handover.set(handover)
    try:
        yield handover
    finally:
        current_handover.reset(token)
