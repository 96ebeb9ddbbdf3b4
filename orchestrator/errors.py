"""Exceptions that Ripieno raises deliberately, with messages for the user.

RipienoError
├── BadInput             exit 2: no work was started and nothing was changed
│   ├── SpecInvalid      all validation errors of a spec
│   ├── NotGuarded       importing the task's module starts a run
│   ├── ObjectiveNotPicklable  the function given to `search` cannot be sent to workers
│   ├── OrderRefused     a search cannot be steered in this way
│   ├── NoPlace          no cluster, or not enough resources on it
│   ├── RunExists        a run with that name exists
│   ├── RunExistsInStorage        the storage has a run with that name
│   ├── SpecMismatch        a run with that name exists and has another spec
│   ├── FolderOccupied      the run's folder holds something else
│   ├── JournalHeld      another engine holds the journal's lock, or the lease in storage (RunHeldInStorage)
│   ├── StorageUnavailable   the storage is unreachable or denies access
│   ├── UnsupportedRelease     the journal is from an incompatible release
│   ├── DecisionMismatch this code's decisions differ from the journal's
│   ├── DataChanged      the data differ from those that a resumed run has read
│   ├── StorageInvalid   invalid storage URI
│   └── JournalDamaged   the journal cannot be resumed or replayed
├── RunFailed            exit 1: the run failed after work had started
├── LoopError            raised in a script that uses `ripieno.distributed`
├── ValueStoreFull               exit 1: shared memory is full; the run can be resumed
├── JournalLost          exit 1: another engine took over the journal
├── BackupIncomplete     exit 1: the run ended, but its last upload failed
├── CopyConflict         exit 1: the storage has a different journal under this name
├── DeviceUnavailable          a replay lacks the type of device that computed the run
├── ValueConflict        exit 1: one reference has two different values
└── ValueMissing         exit 1: a reference has no value
"""

from collections.abc import Sequence
from shlex import quote


class RipienoError(Exception):
    """Base class of errors in starting, running or reading a run. `exit_code` is what the command would return."""

    # Subclasses pass every field to `super().__init__`, so that they can be pickled.
    exit_code = 1


class LoopError(RipienoError):
    """A script cannot train with `ripieno.distributed`, or its ranks disagree."""


class BadInput(RipienoError):
    """The request is invalid, and nothing was started. Its `exit_code` is 2."""

    exit_code = 2


class NotGuarded(BadInput):
    """The task's module, `module`, called `run()` while it was being imported."""

    def __init__(self, module: str) -> None:
        super().__init__(module)
        self.module = module

    def __str__(self) -> str:
        return (
            f"importing {self.module} starts a run, and every worker imports that module. "
            'Put the call under `if __name__ == "__main__":`'
        )


class ObjectiveNotPicklable(BadInput):
    """The function `name` cannot be pickled, for this `reason`."""

    def __init__(self, name: str, reason: str) -> None:
        super().__init__(name, reason)
        self.name, self.reason = name, reason

    def __str__(self) -> str:
        return (
            f"the objective {self.name} cannot be sent to workers ({self.reason}). Create open files, locks and "
            "connections inside the function"
        )


class NoPlace(BadInput):
    """The run cannot be placed. `reason` gives the required and available resources, and the fix."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason

    def __str__(self) -> str:
        return self.reason


class RunExists(BadInput):
    """A run with the requested name already exists in `folder`."""

    def __init__(self, run: str, folder: str) -> None:
        super().__init__(run, folder)
        self.run, self.folder = run, folder

    def __str__(self) -> str:
        resume = f"Resume it with `ripieno resume {self.run}` (or add --resume to `ripieno run … --name {self.run}`)"
        return f"run {self.run!r} already exists in {self.folder}. {resume} or choose another name."


class RunExistsInStorage(BadInput):
    """The storage already has a run with the requested name. `storage` is its printable URI."""

    def __init__(self, run: str, storage: str) -> None:
        super().__init__(run, storage)
        self.run, self.storage = run, storage

    def __str__(self) -> str:
        return (
            f"run {self.run!r} already exists in the storage {self.storage}. Add --resume to continue it, download it "
            f"with `ripieno restore {self.run} --storage {quote(self.storage)}`, or choose another name."
        )


class RunFailed(RipienoError):
    """The run failed. Its `exit_code` is 1.

    Attributes:
        reason: The cause, in one sentence.
        recent_events: The events that led to the failure, oldest first.
        traceback: Traceback of the user's code, or "".
    """

    exit_code = 1

    def __init__(self, reason: str, recent_events: tuple[str, ...] = (), traceback: str = "") -> None:
        super().__init__(reason, recent_events, traceback)
        self.reason, self.recent_events, self.traceback = reason, recent_events, traceback

    def __str__(self) -> str:
        return "\n".join([*([self.traceback.rstrip()] if self.traceback else []), self.reason, *self.recent_events])


def describe_recovery(run: str, started: bool) -> str:
    """Return the advice for a run that stopped because of a full disk or another system error."""
    if started:
        return f"No training progress is lost. Fix the problem, then run `ripieno resume {run}`."
    return "The run had not started and left no files. Fix the problem, then start it again."


class ValueStoreFull(RipienoError):
    """The shared memory for tensors is full. `reason` includes the fix."""

    def __init__(self, run: str, reason: str, started: bool = True) -> None:
        super().__init__(run, reason, started)
        self.run, self.reason, self.started = run, reason, started

    def __str__(self) -> str:
        return f"{self.reason} {describe_recovery(self.run, self.started)}"


class JournalHeld(BadInput):
    """Another engine holds the journal's lock. `pid` and `host` identify it; `pid` is 0 if not yet recorded."""

    def __init__(self, folder: str, pid: int, host: str) -> None:
        super().__init__(folder, pid, host)
        self.folder, self.pid, self.host = folder, pid, host

    def __str__(self) -> str:
        return (
            f"the journal {self.folder} is being written by process {self.pid} on {self.host}. Wait for that run to "
            "end, or stop it with SIGTERM. You can still use `ripieno show`, `list` and `replay` on the run."
        )


class RunHeldInStorage(JournalHeld):
    """Another engine holds the run's lease in its storage. `folder` is the run's name."""

    def __str__(self) -> str:
        return (
            f"run {self.folder!r} is active in another job: process {self.pid} on {self.host} is writing it to the "
            "same storage. This job stops and leaves the run to that one. Wait for it to end, or choose another name."
        )


class StorageUnavailable(BadInput):
    """The storage failed before the run began. The arguments are its printable URI and its error."""

    def __str__(self) -> str:
        return (
            f"storage: {self.args[0]} cannot be used: {self.args[1].rstrip('. ')}. Check that it exists and is "
            "reachable, and that this machine's credentials (for S3: AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or a "
            "role) may list, read, write and delete there."
        )


class BackupIncomplete(RipienoError):
    """A run ended before its last upload. The arguments are its folder, the storage's printable URI and the error."""

    def __str__(self) -> str:
        folder, storage, reason = self.args
        state, _, run = folder.rpartition("/")
        return (
            f"run {run!r} could not be uploaded to {storage}: {reason.rstrip('. ')}. All its files are in {folder}. "
            f"Once the storage works, run: ripieno resume {run} --state {quote(state)}"
        )


class JournalDamaged(BadInput):
    """The journal cannot be resumed or replayed. `file` and `offset` locate the first corrupt byte."""

    def __init__(self, file: str, offset: int, reason: str) -> None:
        super().__init__(file, offset, reason)
        self.file, self.offset, self.reason = file, offset, reason

    def __str__(self) -> str:
        return (
            f"{self.file}, byte {self.offset}: {self.reason}. Nothing was changed. If the spec's `storage` holds a "
            "backup, move the run's folder away and run `ripieno restore RUN --storage URI`."
        )


class UnsupportedRelease(BadInput):
    """The operation is not supported on a run from another release. `reason` includes the fix."""

    def __init__(self, run: str, reason: str) -> None:
        super().__init__(run, reason)
        self.run, self.reason = run, reason

    def __str__(self) -> str:
        return f"run {self.run!r}: {self.reason}."


class DataChanged(BadInput):
    """The data of `run` differ from those that it has read. `changed` names the files, or else the splits' samples."""

    def __init__(self, run: str, changed: tuple[str, ...]) -> None:
        super().__init__(run, changed)
        self.run, self.changed = run, changed

    def __str__(self) -> str:
        return describe_changed_data(self.run, self.changed, f"have changed since run {self.run} read them")


def describe_changed_data(run: str, changed: Sequence[str], how: str) -> str:
    """Return the message about changed data, with its remedies."""
    names = ", ".join(changed[:5]) + (f" and {len(changed) - 5:,} more" if len(changed) > 5 else "")
    return (
        f"the data {how}: {names}. Restore them and resume, or start a new run. To continue on the changed data, "
        f'use `ripieno resume {run} --set allow_changed_data=true`, or overrides=["allow_changed_data=true"] in '
        "ripieno.resume"
    )


class DecisionMismatch(BadInput):
    """This code's decisions differ from those in a run's journal.

    Attributes:
        batch: The first journal entry that differs.
        stored_version: Version of the code that wrote the run.
        current_version: Version of this code.
    """

    def __init__(self, batch: int, written: str, local: str) -> None:
        super().__init__(batch, written, local)
        self.batch, self.stored_version, self.current_version = batch, written, local

    def __str__(self) -> str:
        return (
            f"the run was written by {self.stored_version}, but the installed version is {self.current_version}, "
            f"which behaves differently at entry {self.batch:,} of the run's journal (its event log). The run was "
            "not modified. To resume it, install the version that wrote it. Otherwise start a new run "
            "from its last checkpoint or model."
        )


class StorageInvalid(BadInput):
    """The storage URI is invalid. `reason` is pyarrow's message."""

    def __init__(self, uri: str, reason: str) -> None:
        super().__init__(uri, reason)
        self.uri, self.reason = uri, reason

    def __str__(self) -> str:
        return f"storage: {self.uri!r} cannot be opened: {self.reason}. In a URI (not in a path), write a space as %20."


class JournalLost(RipienoError):
    """Another engine took over the journal, so this one must stop."""

    def __init__(self, folder: str, pid: int, host: str) -> None:
        super().__init__(folder, pid, host)
        self.folder, self.pid, self.host = folder, pid, host

    def __str__(self) -> str:
        return (
            f"process {self.pid} on {self.host} took over the lock of the journal {self.folder}. This process stops, "
            f"and process {self.pid} continues the run. No recorded progress is lost."
        )


class CopyConflict(RipienoError):
    """A journal file in the storage differs from the local one, so two journals have the same name."""

    def __init__(self, file: str) -> None:
        super().__init__(file)
        self.file = file

    def __str__(self) -> str:
        return (
            f"the backup file {self.file} does not match this run's local files, so nothing was overwritten. Another "
            "job has probably continued the run. To continue from the backup, use `ripieno run … --name RUN --resume`, "
            "or move the run's folder away and use `ripieno restore`."
        )


class ValueConflict(RipienoError):
    """A reference was written again with different bytes. The first value is kept."""

    def __init__(self, ref: str) -> None:
        super().__init__(ref)
        self.ref = ref

    def __str__(self) -> str:
        return (
            f"the same computation (ID {self.ref}) ran twice and gave different results, so it is not deterministic. "
            "In your code, use only random generators that Ripieno seeds, and do not rely on time, threads or globals."
        )


class ValueMissing(RipienoError):
    """A requested value does not exist. `reason` explains why."""

    def __init__(self, ref: str, reason: str) -> None:
        super().__init__(ref, reason)
        self.ref, self.reason = ref, reason

    def __str__(self) -> str:
        return f"value {self.ref} is missing: {self.reason}"


class OrderRefused(BadInput):
    """A search cannot be steered in this way. Nothing has changed."""
