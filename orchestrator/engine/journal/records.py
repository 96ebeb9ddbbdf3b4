"""The record types of a journal."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple, TypeAlias

from ripieno.orchestrator.engine.core.messages import EventBatch, Json, Ref
from ripieno.orchestrator.engine.journal.code_version import CodeVersion


class Started(NamedTuple):
    """The first record of every journal, with everything needed to replay it.

    Attributes:
        spec: The whole spec as JSON.
        commit: Git commit of the working directory, or "".
        fingerprint: Machine type, device, thread count and library versions.
        paths: The user's import folders.
        parent: The chain that this run is a stage of (in the same state folder), or "".
        code: The Ripieno version that wrote the record.
        folder: The working directory.
        hash_seed: PYTHONHASHSEED of the workers.
        sources: Paths and hashes of the task's source files.
        given: Checksums of the run's input values.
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
    code: CodeVersion = CodeVersion()
    folder: str = "."
    hash_seed: str = "0"
    sources: tuple[tuple[str, str], ...] = ()
    given: Mapping[Ref, str] = {}


class Snapshot(NamedTuple):
    """A record that `file` holds the state after the first `batches` event batches.

    Attributes:
        code: The Ripieno version that produced the state.
        lag: Number of records appended while the snapshot was written. The state does not include them.
    """

    batches: int
    file: str
    sha256: str
    code: CodeVersion = CodeVersion()
    lag: int = 0


class Resumed(NamedTuple):
    """A record that a new engine took over, with a higher `fence`. `code` and `sources` apply from here on."""

    fence: int
    fingerprint: Json
    resumed_at: str
    code: CodeVersion = CodeVersion()
    sources: tuple[tuple[str, str], ...] = ()


class Ended(NamedTuple):
    """A record of how the run ended.

    Attributes:
        outcome: "done" or "failed".
        weights_sha256: Hash of the final weights, or "".
        decisions: The final `Core.decisions` hash.
        models: SHA-256 of each model file, by its path in the run folder.
    """

    outcome: str
    reason: str
    weights_sha256: str
    decisions: str
    models: Mapping[str, str] = {}


class Kept(NamedTuple):
    """A record that the next event batch's non-reproducible values were stored.

    If a reference appears in several such records, the last one counts: the engine died after the earlier ones.
    """

    checksums: Mapping[Ref, str]


Record: TypeAlias = Started | EventBatch | Snapshot | Resumed | Ended | Kept
