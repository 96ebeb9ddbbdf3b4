"""What private federations have told of their clients before one that goes on from their model."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec

from orchestrator.errors import BadInput
from orchestrator.spec import Federate, Spec
from orchestrator.spec.stored import read_stored
from orchestrator.storage.folder import RunFolder
from orchestrator.storage.runs import find_run
from trainers.training.accounting import Sums

RUN = "run:"

TOLD = "privacy.json"
"""Among a run's results: the sums that have told most of a client's samples, those before the run included."""

NOBODY_KNOWS = Sums(1.0, 1, 0.0)
"""A sum without noise tells everything."""


def told_before(spec: Spec) -> tuple[Sums, ...]:
    """The sums of each run that this one descends from by `start: run:RUN`, as if they had had the same clients."""
    return tuple(
        Sums(before.part, before.rounds, before.privacy.noise_multiplier)
        for _, before in _federations(spec)
        if before.privacy is not None
    )


def told_of_samples(spec: Spec) -> tuple[Sums, ...]:
    """The same of single samples: what the spec says, or else the runs themselves, of the client that told most."""
    assert spec.federate is not None
    private = spec.federate.local.privacy
    if private is not None and private.before:
        return tuple(Sums(one.part, one.times, one.noise_multiplier) for one in private.before)
    for files, before in _federations(spec):
        if before.local.privacy is not None:
            return _said(files.results / TOLD)
    return ()


def say_told(sums: Sequence[Sums], results: Path) -> None:
    """Leaves them with a run's results, for those that start from its model. Raises OSError."""
    (results / TOLD).write_bytes(msgspec.json.encode(sums))


def _said(file: Path) -> tuple[Sums, ...]:
    try:
        return msgspec.json.decode(file.read_bytes(), type=tuple[Sums, ...])
    except (OSError, msgspec.DecodeError):
        return (NOBODY_KNOWS,)


def _federations(spec: Spec) -> Iterator[tuple[RunFolder, Federate]]:
    """That this run descends from, the latest first."""
    state, section = Path(spec.state), spec.section
    while (start := getattr(section, "start", None) or "").startswith(RUN):
        try:
            files = RunFolder(find_run(state, start.removeprefix(RUN)))
            section = read_stored(files.spec).section
        except (BadInput, OSError, ValueError):  # the gate says it of the start itself
            return
        if isinstance(section, Federate):
            yield files, section
