"""A real local PostgreSQL server in a folder."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

from tests.support.ports import free_port


def find_programs() -> Path | None:
    """Return the folder of PostgreSQL's programs, if they are installed."""
    if program := shutil.which("initdb"):
        return Path(program).parent
    if os.environ.get("RIPIENO_TEST_NEWCOMER"):  # see .ci/newcomer
        return None
    return next((path.parent for path in Path("/usr/lib/postgresql").glob("*/bin/initdb")), None)


class Server:
    """A server whose database is at `url`. `stop` ends it abruptly, as if its machine had failed."""

    def __init__(self, folder: Path) -> None:
        programs = find_programs()
        assert programs is not None
        self._programs, self._folder, port = programs, folder, free_port()
        self.url = f"postgresql+psycopg://test@127.0.0.1:{port}/postgres"
        self._options = f"-c listen_addresses=127.0.0.1 -p {port} -k {folder} -c fsync=off"
        folder.chmod(0o755)
        if os.getuid() == 0:  # PostgreSQL refuses to run as root
            shutil.chown(folder, "nobody")
        self._run("initdb", "-U", "test", "-A", "trust", "--no-sync", "-E", "UTF8", "--locale=C")

    def start(self) -> None:
        self._run("pg_ctl", "-w", "-l", str(self._folder / "log"), "-o", self._options, "start")

    def stop(self) -> None:
        self._run("pg_ctl", "-m", "immediate", "stop")

    def _run(self, program: str, *arguments: str) -> None:
        as_nobody = ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups"] if os.getuid() == 0 else []
        command = [*as_nobody, str(self._programs / program), "-D", str(self._folder / "data"), *arguments]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL, cwd=self._folder)
