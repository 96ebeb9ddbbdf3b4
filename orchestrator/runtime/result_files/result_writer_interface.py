"""Input and output of the code that writes a finished run's results."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from ripieno._shared.warning_kinds import WarningText
from ripieno.orchestrator.engine.core.engine_interfaces import Strategy, Values
from ripieno.orchestrator.engine.core.messages import Row
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.runtime.result_files.final_results_payload import ChildRun, ParentRun
from ripieno.orchestrator.spec import Spec

if TYPE_CHECKING:
    from pathlib import Path

    from ripieno.trainers import Tensors

Pairs = Sequence[tuple[str, str]]
"""(label, value) rows of a printed summary."""


@dataclass(frozen=True, slots=True)
class FinishedRun:
    """A finished run.

    Attributes:
        strategy: The strategy in its final state.
        values: The store that resolves the strategy's references.
        save_model: Function that writes weights and their `model()` arguments to a model file.
        history: Function that yields the run's metrics rows in order.
        release_workers: Function that stops the workers, for use after the last call of `save_model`.
    """

    files: RunFolder
    spec: Spec
    strategy: Strategy
    values: Values
    save_model: Callable[[Tensors, Mapping[str, Any], Path], None]
    history: Callable[[], Iterable[Row]]
    release_workers: Callable[[], None] = lambda: None


@dataclass(frozen=True, slots=True)
class Results:
    """Outputs of a run other than its model and the files in `files.results`; see `tracking.FinalRecord`.

    Attributes:
        rows: Rows for the printed summary.
        parents: Models from which this run's model derives.
        partition_tags: See `FinalRecord`.
        metrics: Metrics of the whole run, as opposed to those of its model.
        warnings: Logged before the summary, and repeated in it.
    """

    children: Sequence[ChildRun] = ()
    tags: Mapping[str, str] = field(default_factory=dict)
    rows: Pairs = ()
    parents: Sequence[ParentRun] = ()
    partition_tags: Mapping[str, str] = field(default_factory=dict)
    metrics: Mapping[str, float] = field(default_factory=dict)
    warnings: Sequence[WarningText] = ()
