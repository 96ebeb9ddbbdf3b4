"""Record the runs of `make_layout_runs.py`: `python -m tests.compat.record_layouts COMMIT`. No archive is replaced."""

import shutil
import sys
import tarfile
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.compat.record_release import HERE, strip
from tests.compat.release_installation import install_release

LAYOUT_PROGRAMS = ("compat_task.py", "compat_layouts.py", "compat_classes.py")


def record(commit: str, folder: Path) -> None:
    release, project = install_release(commit, folder), folder / "project"
    project.mkdir()
    for name in ("make_layout_runs.py", *LAYOUT_PROGRAMS):
        shutil.copy(HERE / name, project)
    release.run("make_layout_runs.py", commit, cwd=project)
    with tarfile.open(HERE / "releases" / commit / "layouts.tar.xz", "x:xz") as packed:
        for name in (*LAYOUT_PROGRAMS, "checkpoint", "runs"):
            if (project / name).exists():
                packed.add(project / name, name, filter=strip)


if __name__ == "__main__":
    with TemporaryDirectory(prefix="release-", dir="/tmp") as temporary:
        record(sys.argv[1], Path(temporary))
