"""The hooks of the `flower` verb."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.quorum import Full
from ripieno.orchestrator.result_files.result_writer_interface import FinishedRun, Pairs, Results
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.flower_section import Flower
from ripieno.orchestrator.strategies.progress_bar_goal import Goal
from ripieno.orchestrator.verbs.common.run_profile import RunProfile
from ripieno.orchestrator.verbs.common.unsaved_work import UnsavedWork
from ripieno.orchestrator.verbs.common.verb_interface import Verb
from ripieno.orchestrator.verbs.flower.spec_validation import (
    DEFAULT_CLIENTS,
    SUPERNODES,
    check_flower,
    count_clients,
    validate_flower,
)
from ripieno.orchestrator.verbs.flower.strategy import CLIENTS, ROUND, SERVER, TOTAL_ROUNDS, ProjectRounds
from ripieno.trainers.errors import FlowerAppInvalid
from ripieno.trainers.tasks.flower.project_file import read_project

UNSAVED_STATE = (
    "the state of a Flower ServerApp cannot be saved. A resume repeats its finished rounds, and fails unless they give "
    "the same weights"
)


def _get_section(spec: Spec) -> Flower:
    assert spec.flower is not None
    return spec.flower


def _count_processes(spec: Spec) -> int:
    return max(1, int(spec.as_started.resources.per_worker.cpu) // spec.threads)


def _build_strategy(spec: Spec) -> ProjectRounds:
    settings = {**_get_section(spec).model_dump(), "seed": spec.seed, "processes": _count_processes(spec)}
    return ProjectRounds(settings, spec.times.hard_deadline_s)


def _build_goal(spec: Spec) -> Goal:
    shown = tuple(prefix + name for prefix in (SERVER, CLIENTS) for name in ("accuracy", "loss"))
    return Goal(ROUND, 1.0, "rounds", "", shown, rounds=False, total_metric=TOTAL_ROUNDS)


def _describe(spec: Spec) -> Pairs:
    flower = _get_section(spec)
    clients = f"{flower.clients:,} simulated" if flower.clients else "as many as the project sets"
    return [("project", flower.project), ("clients", f"{clients}, {_count_processes(spec)} at a time")]


def _resolve(spec: Spec) -> Spec:
    """Record the number of clients in the spec."""
    flower = _get_section(spec)
    try:
        clients = flower.clients or count_clients(read_project(Path(flower.project)))
    except FlowerAppInvalid as error:
        raise BadInput(str(error)) from None
    return spec.model_copy(update={"flower": flower.model_copy(update={"clients": clients})})


def _list_notices(spec: Spec) -> Iterator[str]:
    flower = _get_section(spec)
    yield UNSAVED_STATE
    with suppress(FlowerAppInvalid):  # the worker reports it
        options = read_project(Path(flower.project)).federation
        if SUPERNODES not in options and flower.clients in (None, DEFAULT_CLIENTS):
            yield f"pyproject.toml has no {SUPERNODES}. Set flower.clients for more than {DEFAULT_CLIENTS} clients"
        if unused := ", ".join(key for key, value in options.items() if key != SUPERNODES and value):
            yield f"resources.per_worker and threads replace the federation's options {unused}"


def _write_results(finished: FinishedRun) -> Results:
    from ripieno.orchestrator.verbs.flower.results import write_project_results

    return write_project_results(finished)


def _build_profile(spec: Spec) -> RunProfile:
    return RunProfile(
        saves_on_stop=False,
        make_meter=UnsavedWork,
        loses="all its rounds, because a resume repeats them",
        remedy="Set schedule.preemptible to false to prevent that",
    )


FLOWER = Verb(
    _build_strategy,
    lambda spec: Full(),
    _build_goal,
    lambda spec, local: (),
    _describe,
    results=_write_results,
    resolved=_resolve,
    result_modules=("ripieno.orchestrator.verbs.flower.results",),
    notices=_list_notices,
    profile=_build_profile,
    validate=validate_flower,
    preflight=lambda spec, context: check_flower(spec),
    dry_run=lambda spec: None,
)
