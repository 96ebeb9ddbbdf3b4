"""Whether a run has begun, which is to say has a first record: what a command finds that is given once more."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from shutil import rmtree

from cluster.shared_memory import SharedMemoryFull
from orchestrator.errors import BadInput, JournalDamaged, NoRoom, what_then
from orchestrator.journal.lock import JournalLock
from orchestrator.journal.reader import JournalReader
from orchestrator.replay.differences import differing
from orchestrator.replay.recorded_run import read_run
from orchestrator.spec import Spec
from orchestrator.storage.folder import RunFolder
from orchestrator.verbs import verb_of

NAMED = 5
"""Keys that are named where specs differ; of more their number."""

FREE = ("state", "resources", "threads", "behavior")
"""Keys that may be others when a run goes on: where its state lies now, and what it has from now on.

Threads follow that by themselves; the run keeps its own, and so its bits. It also keeps its behavior version.
"""

BEFORE_IT_BEGINS = frozenset({"spec.json", "spec.json.tmp", "journal", "kept", "snapshots", "values"})
"""What a run's folder may hold before its first record is written."""


class FolderTaken(BadInput):
    """What lies where a new run is to lie is no run."""

    def __init__(self, run: str, folder: str) -> None:
        super().__init__(run, folder)
        self.run, self.folder = run, folder

    def __str__(self) -> str:
        return f"{self.folder} is there already and is no run's. It was left as it is: choose another name for the run."


class OtherSpec(BadInput):
    """A run goes by that name and was begun with another spec. differing: the keys."""

    def __init__(self, run: str, folder: str, differing: tuple[str, ...]) -> None:
        super().__init__(run, folder, differing)
        self.run, self.folder, self.differing = run, folder, differing

    def __str__(self) -> str:
        named = ", ".join(self.differing[:NAMED])
        more = f" and {len(self.differing) - NAMED} more" if len(self.differing) > NAMED else ""
        return (
            f"run {self.run!r} in {self.folder} was begun with another spec: {named}{more} differ. Go on with it as it "
            f"was begun (ripieno resume {self.run}), or choose another name."
        )


def begun(spec: Spec, name: str) -> Path | None:
    """The folder of the run of this name, if it has begun; None: it is still to be started.

    Raises:
        OtherSpec: it was begun with another spec; `FREE` does not count. JournalHeld: it is just being begun.
        JournalDamaged.
    """
    files = RunFolder(Path(spec.state).resolve() / name)
    if not has_begun(files):
        return None
    asked = spec if spec.then else verb_of(spec).resolved(spec)
    found = differing(read_run(files.path).spec.model_dump(mode="json"), asked.model_dump(mode="json"))
    keys = tuple(difference.name for difference in found if difference.name.partition(".")[0] not in FREE)
    if keys:
        raise OtherSpec(name, str(files.path), keys)
    return files.path


def has_begun(files: RunFolder) -> bool:
    """Whether a run is there. What is left of one that ended before its first record is removed: it can be started.

    Raises JournalHeld: it is just being begun. FolderTaken: there is something else. JournalDamaged.
    """
    if not files.path.exists():
        return False
    if _has_first_record(files):
        return True
    names = {path.name for path in files.path.iterdir()} if files.path.is_dir() else {""}
    if names and (not names <= BEFORE_IT_BEGINS or names.isdisjoint({"spec.json", "spec.json.tmp"})):
        raise FolderTaken(files.run, str(files.path))
    files.journal.mkdir(exist_ok=True)
    lock = JournalLock(files.journal)
    try:
        if _has_first_record(files):
            return True
        rmtree(files.path)
        return False
    finally:
        lock.release()


def _has_first_record(files: RunFolder) -> bool:
    return files.journal.exists() and JournalReader(files.journal, files.run).started() is not None


@contextmanager
def begun_or_gone(files: RunFolder) -> Iterator[None]:
    """Around all that an engine does with a run: what ends it before its first record leaves nothing of it, and
    whoever must make room is told whether to begin it again or to go on with it.

    Raises NoRoom: the memory that values are handed over in is full.
    """
    try:
        yield
    except BaseException as error:
        begun = True  # for all that one knows of a journal that cannot be read
        with suppress(JournalDamaged):
            begun = _has_first_record(files)
        if not begun:
            rmtree(files.path, ignore_errors=True)
        if isinstance(error, SharedMemoryFull | NoRoom):
            raise NoRoom(files.run, error.reason if isinstance(error, NoRoom) else str(error), begun) from error
        if isinstance(error, OSError):
            error.add_note(what_then(files.run, begun))
        raise
