"""The files that tell MLflow's users which code a run executed, and from which the run can be repeated."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

import msgspec

from ripieno._shared.code_importer import CopiedFolder, SourceFiles
from ripieno.cluster.zip_archives import read_member
from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.engine.storage.code_copies import find_owner, read_copy
from ripieno.orchestrator.engine.storage.git_status import DIRTY, mark_dirty
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.storage.uris import redact_source
from ripieno.orchestrator.engine.storage.withheld_values import find_redacted, load_withheld
from ripieno.orchestrator.runtime.user_code.used_sources import list_used_files
from ripieno.orchestrator.tracking.params_and_tags import get_section

RECORD, SOURCES, PACKAGES = "code.json", "source", "requirements.txt"
"""The contents of a version's folder of artifacts."""

EXTERNAL = "_external"
"""The subfolder of `SOURCES` for code outside the working directory, such as an editable package."""

VERSIONS_TAG = "ripieno.code_versions"


class SourceRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """One source file. If it is not uploaded, `withheld` says why. From a `redacted` one, credentials were removed."""

    sha256: str = ""
    withheld: str = ""
    redacted: bool = False
    executable: bool = False


class CodeRecord(msgspec.Struct, frozen=True):
    """One version of a run's code.

    Attributes:
        commit: That of the working directory, or "". It ends with `-dirty` unless every file is in a commit.
        external_commits: Those of the folders below `EXTERNAL`.
        paths: The import folders.
        script: The program that started the run from Python, or "".
        hidden: The keys of each value that the uploaded spec hides or alters. None in the records of earlier releases.
    """

    commit: str
    external_commits: dict[str, str]
    python: str
    paths: list[str]
    script: str
    files: dict[str, SourceRecord]
    hidden: list[list[str | int]] | None = None


def name_artifacts(version: int) -> str:
    """Return the folder of a version among the run's artifacts."""
    return f"code/{version}"


def write_record(version: Path, run: RunFolder, started: Started, target: Path) -> CodeRecord:
    """Write a version's record, source files and packages into a folder. Raises CodeDamaged."""
    sources = SourceFiles(read_copy(version))
    home = Path(started.folder).resolve()
    script = os.fsdecode(run.script.read_bytes()) if run.script.exists() else ""
    used = list_used_files(sources, started, [script])
    owners = {file: owner for file in used if (owner := find_owner(sources.roots, file))}
    layout = _Layout(home, {owner for file, owner in owners.items() if not Path(file).is_relative_to(home)})
    may_upload = get_section(started.spec, "tracking").get("upload_code", True)
    commit = owner.commit if (owner := find_owner(sources.roots, home)) else ""
    files = {}
    for file, owner in owners.items():
        name = layout.name(file)
        is_ignored = str(Path(file).relative_to(owner.path)) in owner.ignored
        if is_ignored or not owner.commit or owner.commit.endswith(DIRTY):
            commit = mark_dirty(commit)
        if is_ignored:  # without a hash, from which a short secret could be guessed
            files[name] = SourceRecord(withheld="Git ignores it, or it holds pickled objects")
        else:
            files[name] = _share_file(sources, file, target / SOURCES / name if may_upload else None)
    import_folders = [*map(os.path.realpath, started.paths), *(root.path for root in sources.roots)]
    paths = [layout.name(folder) for folder in import_folders if any(file.startswith(f"{folder}/") for file in used)]
    record = CodeRecord(
        commit=commit,
        external_commits={layout.name(owner.path): owner.commit for owner in layout.external},
        python=sys.version.split()[0],
        paths=[*dict.fromkeys(filter(None, paths))],
        script=layout.name(script) if script in owners else "",
        files=files,
        hidden=[list(keys) for keys in find_redacted(started.spec) | load_withheld(run)],
    )
    (target / RECORD).write_bytes(msgspec.json.format(msgspec.json.encode(record)))
    (target / PACKAGES).write_text("".join(f"{name}=={number}\n" for name, number in list_packages().items()))
    return record


def list_packages() -> dict[str, str]:
    """Return the versions of the installed packages. Reading the names of their folders saves parsing megabytes."""
    packages: dict[str, str] = {}
    for folder in filter(None, sys.path):
        with suppress(OSError):
            for found in Path(folder).glob("*-*.*-info"):
                name, number, *_ = found.stem.split("-")
                packages.setdefault(name.lower().replace("_", "-"), number)
    return dict(sorted(packages.items()))


def _share_file(sources: SourceFiles, file: str, target: Path | None) -> SourceRecord:
    content = read_member(*sources.members[file])
    shared = redact_source(file, content.data)
    digest = sha256(shared).hexdigest()
    if target is None:
        return SourceRecord(digest, withheld="tracking.upload_code is false", redacted=shared != content.data)
    target.parent.mkdir(parents=True, exist_ok=True)
    target.write_bytes(shared)
    return SourceRecord(digest, redacted=shared != content.data, executable=content.is_executable)


class _Layout:
    """The relative names of a run's files, which reveal nothing of the folders above the project."""

    def __init__(self, home: Path, external: set[CopiedFolder]) -> None:
        self._home = home
        self.external = sorted(external, key=lambda folder: folder.path)

    def name(self, path: str) -> str:
        """Return a path's name, or "" if it is outside the folders."""
        if Path(path).is_relative_to(self._home):
            return str(Path(path).relative_to(self._home))
        for number, folder in enumerate(self.external, start=1):
            if Path(path).is_relative_to(folder.path):
                return str(Path(EXTERNAL, str(number), Path(path).relative_to(folder.path)))
        return ""
