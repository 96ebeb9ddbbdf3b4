"""What a verb brings to a run: its strategy and quorum, and what it shows before, during and after it."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from orchestrator.core.protocols import Quorum, Strategy
from orchestrator.core.records import Json, Model
from orchestrator.live.goal import Goal
from orchestrator.results.finished import Finished, Pairs, Results
from orchestrator.spec import Spec

if TYPE_CHECKING:
    import pyarrow as pa

    from orchestrator.workers.local import Local
    from trainers import Tensors


def _nothing(finished: Finished) -> Results:
    return Results()


def _as_it_is(spec: Spec) -> Spec:
    return spec


def _no_tables(spec: Spec, strategy: Strategy) -> Mapping[str, pa.Table]:
    return {}


def _no_preparation(spec: Spec) -> Mapping[str, Mapping[str, Json]]:
    return {}


def _no_checkpoints(strategy: Strategy) -> Mapping[str, Model]:
    return {}


def _no_warnings(strategy: Strategy) -> Sequence[str]:
    return ()


def _none_given(spec: Spec) -> Mapping[str, Path | Tensors]:
    return {}


@dataclass(frozen=True, slots=True)
class Verb:
    """One verb.

    goal: for the live view. plan: what `--check` says of it, beside what it says of every run. describe: its settings
    in short. given: tensors or safetensors files, by name, which the strategy finds under the reference `given.<name>`.
    results: writes pictures and tables into `files.results`, once, when the run is done.
    preparation: by role of workers, the params of the work (kind "prepare") with which each begins; see `Core`.
    checkpoints: models that are to lie on disk while the run goes on, by name.
    timed: whether it has rounds of one kind of work, so that its timings say who was late and what not waiting saved.
    tables: those of its results that say something before the run is done, as they would be now, by name of the file.
    resolved: the spec with what it names outside looked up, as it goes into the run's record; raises BadInput.
    warnings: the strategy's latest warnings, oldest first.
    """

    strategy: Callable[[Spec], Strategy]
    quorum: Callable[[Spec], Quorum]
    goal: Callable[[Spec], Goal]
    plan: Callable[[Spec, Local], Pairs]
    describe: Callable[[Spec], Pairs]
    given: Callable[[Spec], Mapping[str, Path | Tensors]] = _none_given
    results: Callable[[Finished], Results] = _nothing
    preparation: Callable[[Spec], Mapping[str, Mapping[str, Json]]] = _no_preparation
    checkpoints: Callable[[Strategy], Mapping[str, Model]] = _no_checkpoints
    timed: bool = False
    tables: Callable[[Spec, Strategy], Mapping[str, pa.Table]] = _no_tables
    resolved: Callable[[Spec], Spec] = _as_it_is
    warnings: Callable[[Strategy], Sequence[str]] = _no_warnings
