"""The layout of a run's folder within the state folder."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from tempfile import gettempdir
from typing import Literal

from ripieno.orchestrator.engine.storage.uris import is_object_store, join_uri, require_path

RUN_NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,99}")
"""Pattern of valid run names."""

CONTROLLER_FOLDER, SUBMISSIONS = "controller", "submissions"
STAGE_NAME_PATTERN = re.compile(r"(?P<chain>.+)\.[0-9]+-[a-z]+")
"""Pattern of the names that a chain gives its stages."""

RESERVED_NAMES = ("last", "controller")
"""The alias of the newest run, and the controller's folder."""

AUTOSAVE_PART = "autosave"
PARTS = ("values", "kept", "checkpoints", AUTOSAVE_PART)
"""The subfolders that may be in the run's storage only; see `locate_part`."""

SCRIPT_TASKS = "_tasks"
"""The subfolder, in the state folder, of the tasks that `ripieno.merge` generates. No run can have this name."""

TRIALS = "trials.arrow"
"""The file, in the results folder, with a search's table."""

LEASES = "leases"
"""The subfolder, in the storage, of the engines' claims to the run."""


@dataclass(frozen=True, slots=True)
class RunFolder:
    """The paths of one run."""

    path: Path

    def is_vacant(self) -> bool:
        """Return whether the folder is missing or empty. A controller makes it in advance for a confined run."""
        try:
            return not any(self.path.iterdir())
        except OSError:
            return not self.path.exists()

    @property
    def run(self) -> str:
        return self.path.name

    @property
    def state(self) -> Path:
        return self.path.parent

    @property
    def spec(self) -> Path:
        return self.path / "spec.json"

    @property
    def resubmission(self) -> Path:
        """The code and environment that replace those in the journal, if the run was submitted again with others."""
        return self.path / "resubmission.json"

    @property
    def withheld(self) -> Path:
        """The secrets that the run's spec and journal lack; see `withheld_values`."""
        return self.path / "withheld.json"

    @property
    def submission(self) -> Path:
        """The file in which the state folder's controller has the secrets of a submitted run."""
        return self.state / CONTROLLER_FOLDER / SUBMISSIONS / f"{self.run}.json"

    @property
    def code(self) -> Path:
        """The versions of the run's source files; see `code_copies`."""
        return self.path / "code"

    @property
    def script(self) -> Path:
        """A file with the path of the program that started the run."""
        return self.code / "script.txt"

    @property
    def journal(self) -> Path:
        return self.path / "journal"

    @property
    def snapshots(self) -> Path:
        return self.path / "snapshots"

    @property
    def values(self) -> Path:
        return self.path / "values"

    @property
    def spilled(self) -> Path:
        """The values that have left a running engine's memory; see `MemoryBudget`."""
        return self.path / ".spilled"

    @property
    def kept(self) -> Path:
        """Values that cannot be recomputed: the run's inputs and results from sites' data."""
        return self.path / "kept"

    @property
    def results(self) -> Path:
        """Plots, tables and the verb's other artifacts."""
        return self.path / "results"

    @property
    def predictions(self) -> Path:
        """The table of a `predict` run."""
        return self.locate_predictions("parquet")

    def locate_predictions(self, file_format: str) -> Path:
        """Return the table of a `predict` run in a format of `predict.format`."""
        return self.results / f"predictions.{file_format}"

    @property
    def checkpoints(self) -> Path:
        """Checkpoints written during the run."""
        return self.path / "checkpoints"

    @property
    def outcomes(self) -> Path:
        """The metric rows, decisions, changes of workers and trials so far; see `outcome_log`."""
        return self.path / "outcomes"

    @property
    def trials(self) -> Path:
        """A folder for each trial of a function or command."""
        return self.path / "trials"

    @property
    def work(self) -> Path:
        """The working copies of a running command or its trials, and files on their way from a node."""
        return self.path / ".work"

    @property
    def replaced(self) -> Path:
        """The project's earlier files, where outputs from a trial or another node have taken their place."""
        return self.path / "replaced"

    @property
    def ray_logs(self) -> Path:
        """What each of a Ray job's workers has printed, whether Ray has forwarded it to the job's log or not."""
        return self.path / "ray-logs"

    def locate_trial_checkpoint(self, trial: int) -> Path:
        """Return the folder with the last checkpoint that one of a function's best trials reported."""
        return self.trials / str(trial) / "last_checkpoint"

    @property
    def model(self) -> Path:
        return self.path / "model.safetensors"

    @property
    def merged(self) -> Path:
        """The output folder of a merge of files, sharded if the model is large."""
        return self.path / "model"

    @property
    def models(self) -> Path:
        """Additional models, such as the best trials of a search."""
        return self.path / "models"

    @property
    def example(self) -> Path:
        """An example input batch for the model."""
        return self.path / "example.safetensors"

    @property
    def trained_samples(self) -> Path:
        """Hashes of the samples that the model and its ancestors were trained on; see `model_ancestry`."""
        return self.path / "trained_samples.json"

    @property
    def rejection_log(self) -> Path:
        """The log of rejected connections; see `RejectionLog`."""
        return self.path / "turned_away.json"

    @property
    def backup(self) -> Path:
        """The state of the upload to the run's storage."""
        return self.path / "backup.json"

    @property
    def queue_status(self) -> Path:
        """The status and reason with which a controller ended or paused the run."""
        return self.path / "queue_status.txt"

    @property
    def script_runs(self) -> Path:
        """For each run that a submitted script has started, a file of its name with the path of its folder."""
        return self.path / "script_runs"

    @property
    def stacks(self) -> Path:
        return self.path / "stacks"

    @property
    def stacks_request(self) -> Path:
        """A file that asks the engine to save a command's stacks. The engine deletes it afterwards."""
        return self.path / "stacks.request"

    @property
    def orders(self) -> Path:
        """The orders that steer a search, and their answers; see `order_files`."""
        return self.path / "orders"

    @property
    def outcome(self) -> Path:
        return self.path / "outcome.json"


SHARED_PREFIX = "ripieno-"
_NAME_CHARACTERS = 32
"""Characters of the run name used in its shared memory path. Unix socket paths in it are limited to 107 bytes."""


SHM_ROOT = Path("/dev/shm")
"""The RAM-backed file system."""

SHARED_ROOT_VARIABLE, MAX_SHARED_ROOT_BYTES = "RIPIENO_SHARED_DIR", 40
"""The environment variable that names a folder to use instead, for models larger than RAM, and its longest value."""


def get_shared_memory_path(folder: Path) -> Path:
    """Return the folder through which a run's engine and local workers exchange values.

    It is in RAM if possible, and differs between runs of the same name in different state folders.
    """
    digest = sha256(str(folder.resolve()).encode()).hexdigest()[:8]
    root = os.environ.get(SHARED_ROOT_VARIABLE) or (SHM_ROOT if SHM_ROOT.is_dir() else gettempdir())
    return require_path(SHARED_ROOT_VARIABLE, root) / f"{SHARED_PREFIX}{folder.name[:_NAME_CHARACTERS]}-{digest}"


def locate_command_checkpoints(storage: str | None, files: RunFolder) -> str:
    """Return the path or URI of a command's checkpoints, which its nodes write without the engine."""
    return join_uri(storage, files.run, "checkpoints") if storage else str(files.checkpoints)


def locate_part(part: Literal["values", "kept", "checkpoints"], storage: str | None, files: RunFolder) -> str:
    """Return the path or URI of one part of a run; see `RunFolder`.

    A folder as `storage` is used directly. An object store gets copies of local files, except from release 0.1.0, which
    wrote to it directly and left no `files.backup`.
    """
    if storage and not (is_object_store(storage) and files.backup.exists()):
        return join_uri(storage, files.run, part)
    return str(files.path / part)
