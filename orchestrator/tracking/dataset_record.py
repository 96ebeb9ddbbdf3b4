"""The description of one split's data, and its form in MLflow. Imports MLflow."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence

import msgspec
from mlflow.entities import Dataset, DatasetInput, InputTag
from mlflow.utils.mlflow_tags import MLFLOW_DATASET_CONTEXT

from ripieno.orchestrator.runtime.workers.file_digests import FileRecord

CONTEXTS = {"train": "training"}  # MLflow's term
SEED = "ripieno.seed"
RECORDED = "ripieno.recorded_ms"
UNKNOWN = "unknown-"
DIGEST_LENGTH = 32
LISTED_FILES = 200
SHOWN_FILES = 5


class DataProfile(msgspec.Struct, frozen=True, omit_defaults=True):
    """The content of a split, which is the profile of its MLflow dataset.

    Attributes:
        files: Up to `LISTED_FILES` of the `num_files` files.
        files_sha256: A digest of all files' records.
        sha256: The digest of all samples, or "" if they exceed the budget.
        sampled_sha256: The digest of `sampled_rows` samples.
        problem: Why the samples that the run read are unknown, or "".
        has_paths: The samples name files or URIs, whose content no digest covers.
    """

    num_rows: int | None = None
    files: tuple[FileRecord, ...] = ()
    num_files: int = 0
    files_sha256: str = ""
    sha256: str = ""
    sampled_sha256: str = ""
    sampled_rows: int = 0
    problem: str = ""
    has_paths: bool = False

    @property
    def digest(self) -> str:
        """The dataset's digest. It covers the files, because MLflow keeps one profile per name and digest."""
        digest = self.sha256 or self.sampled_sha256
        if self.files or self.problem:
            digest = hashlib.sha256(f"{digest}{self.files_sha256}{self.problem}".encode()).hexdigest()
        prefix = UNKNOWN if self.problem else "" if self.sha256 else "sampled-"
        return (prefix + digest)[:DIGEST_LENGTH]

    def describe(self) -> str:
        """Return a line for people."""
        if self.problem:
            samples = f"unknown, because {self.problem}"
        elif self.has_paths:
            hashed = "their" if self.sha256 else f"{self.sampled_rows} samples'"
            samples = f"{self.num_rows:,} samples that name files; {hashed} paths are hashed, but not the files"
        else:
            samples = f"{self.num_rows:,} samples, {'all' if self.sha256 else f'only {self.sampled_rows}'} hashed"
        files = join_some([file.describe() for file in self.files], self.num_files)
        return f"{files}; {samples}" if files else samples


class DatasetRecord(msgspec.Struct, frozen=True):
    """A split that a run used. `seed` seeded `Task.data`, and `ended_ms` tells a resumed run's ends apart."""

    task: str
    split: str
    seed: int
    ended_ms: int
    profile: DataProfile

    @property
    def name(self) -> str:
        return f"{self.task.rpartition(':')[2]}.{self.split}"

    def to_input(self, tags: Mapping[str, str]) -> DatasetInput:
        """Return the MLflow input, with these additional tags."""
        from mlflow.data.code_dataset_source import CodeDatasetSource

        source = CodeDatasetSource({"mlflow.source.name": self.task}).to_json()
        profile = json.dumps(msgspec.to_builtins(self.profile))
        context = CONTEXTS.get(self.split, self.split)
        tags = {MLFLOW_DATASET_CONTEXT: context, SEED: str(self.seed), RECORDED: str(self.ended_ms), **tags}
        dataset = Dataset(self.name, self.profile.digest, "code", source, profile=profile)
        return DatasetInput(dataset, [InputTag(*pair) for pair in tags.items()])


def add_files(profile: DataProfile, files: Sequence[FileRecord]) -> DataProfile:
    """Return the profile with these files. Those with a problem are listed first."""
    if not files:
        return profile
    files = [msgspec.structs.replace(file, name=file.name.encode(errors="replace").decode()) for file in files]
    listed = sorted(files, key=lambda file: not file.problem)[:LISTED_FILES]
    digest = hashlib.sha256(msgspec.json.encode(files)).hexdigest()
    return msgspec.structs.replace(profile, files=tuple(listed), num_files=len(files), files_sha256=digest)


def join_some(items: Sequence[str], count: int = 0) -> str:
    """Join the first few of `count` items, and count the others."""
    others = (count or len(items)) - SHOWN_FILES
    return ", ".join(items[:SHOWN_FILES]) + (f" and {others:,} more" if others > 0 else "")
