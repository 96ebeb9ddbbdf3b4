"""A tampered run folder either yields the run's own weights or is rejected."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from shutil import copy, copytree, rmtree
from typing import TypeAlias

import pytest

from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.records.run_status import list_all_runs
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.replay.weight_verification import replay
from tests.support.digits_runs import StopAfter, digits_spec, open_inline_pool

pytestmark = pytest.mark.integration

RUN = "r"
Change: TypeAlias = Callable[[Path, Path], None]
"""Modifies the first folder. The second is a run of the same name with another seed."""


def flipped(pattern: str, at: int = -5) -> Change:
    def change(ours: Path, other_run: Path) -> None:
        for file in ours.glob(pattern):
            data = bytearray(file.read_bytes())
            data[at] ^= 4
            file.write_bytes(data)

    return change


def foreign(pattern: str) -> Change:
    """Copy the other run's files into ours, overwriting those of the same name."""

    def change(ours: Path, other_run: Path) -> None:
        for file in other_run.glob(pattern):
            copy(file, ours / file.relative_to(other_run))

    return change


def exchanged(pattern: str) -> Change:
    """Two of our own files under each other's names."""

    def change(ours: Path, other_run: Path) -> None:
        first, *_, last = sorted(ours.glob(pattern))
        one, other = first.read_bytes(), last.read_bytes()
        first.write_bytes(other)
        last.write_bytes(one)

    return change


def their_bytes_in_our_values(ours: Path, other_run: Path) -> None:
    for file, their in zip(sorted(ours.glob("values/*")), sorted(other_run.glob("values/*")), strict=True):
        file.write_bytes(their.read_bytes())


def values_elsewhere(ours: Path, other_run: Path) -> None:
    """A link to nowhere, as a disk that is not mounted leaves it."""
    rmtree(ours / "values")
    (ours / "values").symlink_to("nowhere")


def endless_model(ours: Path, other_run: Path) -> None:
    (ours / "model.safetensors").unlink()
    (ours / "model.safetensors").symlink_to("/dev/zero")


def delete(pattern: str) -> Change:
    def change(ours: Path, other_run: Path) -> None:
        for file in ours.glob(pattern):
            file.unlink()

    return change


CHANGES: dict[str, Change] = {
    "a bit of the model": flipped("model.safetensors"),
    "their model": foreign("model.safetensors"),
    "no model": delete("model.safetensors"),
    "a model without end": endless_model,
    "their outcome": foreign("outcome.json"),
    "a bit of the outcome": flipped("outcome.json", 60),
    "their spec": foreign("spec.json"),
    "no spec": delete("spec.json"),
    "their values": foreign("values/*"),
    "their bytes in our values": their_bytes_in_our_values,
    "one value copied over another": exchanged("values/*"),
    "a bit of the values": flipped("values/*"),
    "values elsewhere": values_elsewhere,
    "their snapshots": foreign("snapshots/*"),
    "a bit of the snapshots": flipped("snapshots/*"),
    "their newest segment": foreign("journal/segment-000002*"),
    "their first segment": foreign("journal/segment-000001*"),
    "no first segment": delete("journal/segment-000001*"),
    "segments exchanged": exchanged("journal/segment-*"),
}


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A finished and a stopped run for each of two seeds."""
    place = tmp_path_factory.mktemp("runs")
    for seed in (0, 1):
        spec = digits_spec(place / f"done-{seed}", epochs=0.5).model_copy(update={"seed": seed})
        start(spec, open_pool=open_inline_pool, name=RUN)
        stop = StopAfter(15)
        halfway = spec.model_copy(update={"state": str(place / f"stopped-{seed}")})
        start(halfway, open_pool=open_inline_pool, name=RUN, observers=[stop], stop=stop)
    return place


@pytest.fixture(scope="module")
def weights(runs: Path) -> str:
    (run,) = list_all_runs(runs / "done-0")
    assert run.outcome is not None
    return run.outcome.weights_sha256


NOT_OF_DONE = ("their snapshots", "a bit of the snapshots", "a bit of the values", "segments exchanged", "their spec")
NOT_OF_STOPPED = (
    "a bit of the model",
    "their model",
    "no model",
    "a model without end",
    "a bit of the outcome",
    "no first segment",
    "no spec",
)
CASES = [
    *(("stopped", name) for name in CHANGES if name not in NOT_OF_STOPPED),
    *(("done", name) for name in CHANGES if name in NOT_OF_STOPPED),
]
SELDOM = [("done", name) for name in CHANGES if name not in (*NOT_OF_STOPPED, *NOT_OF_DONE)]


@pytest.mark.parametrize(("state", "name"), [*CASES, *(pytest.param(*case, marks=pytest.mark.soak) for case in SELDOM)])
def test_a_tampered_folder_gives_the_same_weights_or_is_rejected(
    runs: Path, weights: str, tmp_path: Path, state: str, name: str
) -> None:
    ours = tmp_path / "state" / RUN
    copytree(runs / f"{state}-0" / RUN, ours)
    CHANGES[name](ours, runs / f"{state}-1" / RUN)
    (listed,) = list_all_runs(ours.parent)
    assert not isinstance(listed.outcome, Outcome) or listed.outcome.weights_sha256 in ("", weights)
    try:
        assert replay(ours).weights_sha256 == weights or state == "stopped"
        ended = resume(ours, open_pool=open_inline_pool)
    except BadInput:
        return
    assert (ended.outcome, ended.weights_sha256) == ("done", weights)
    assert replay(ours).same
