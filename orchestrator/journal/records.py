"""The records of a journal: the wakes of a run, and who wrote them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple, TypeAlias

from orchestrator.core.records import Json, Ref, Wake
from orchestrator.journal.code import Code


class Started(NamedTuple):
    """First record of every journal; enough to replay it.

    spec: the whole spec as JSON. commit: of the working directory, or "". fingerprint: machine type, device, threads,
    library versions. paths: where modules were imported from. parent: the run of the chain that it is a stage of, in
    the same state folder, or "". code: the Ripieno that wrote it. folder: the working directory.
    hash_seed: PYTHONHASHSEED of its workers. sources: paths and hashes of the files that the task was imported from.
    given: checksums of the values that the run starts from.
    """

    run: str
    spec: Json
    spec_sha256: str
    commit: str
    fingerprint: Json
    seed: int
    started_at: str
    paths: tuple[str, ...] = ()
    parent: str = ""
    code: Code = Code()
    folder: str = "."
    hash_seed: str = "0"
    sources: tuple[tuple[str, str], ...] = ()
    given: Mapping[Ref, str] = {}


class Snapshot(NamedTuple):
    """The state after the first `wakes` wakes is in `file`. code: that decided so.

    lag: how many records were appended while its values were written; the state does not include them.
    """

    wakes: int
    file: str
    sha256: str
    code: Code = Code()
    lag: int = 0


class Resumed(NamedTuple):
    """A new engine took over; fence: higher than all before. code, sources: as `Started`, from here on."""

    fence: int
    fingerprint: Json
    resumed_at: str
    code: Code = Code()
    sources: tuple[tuple[str, str], ...] = ()


class Ended(NamedTuple):
    """How it ended. outcome: "done" or "failed". weights_sha256: of the final weights, or "".

    decisions: `Core.decisions` at the end. models: SHA-256 of each model's file that it left, by its path in the run's
    folder.
    """

    outcome: str
    reason: str
    weights_sha256: str
    decisions: str
    models: Mapping[str, str] = {}


class Kept(NamedTuple):
    """Values that could not be made again were kept: those that the wake brings that comes next.

    checksums: by reference. A later one of the same reference counts: the wake did not come after the first.
    """

    checksums: Mapping[Ref, str]


Record: TypeAlias = Started | Wake | Snapshot | Resumed | Ended | Kept
