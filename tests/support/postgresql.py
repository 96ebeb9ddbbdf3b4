"""A real local PostgreSQL server in a folder."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.ports import free_port
from tests.support.remote_worker import wait_until

AS_NOBODY = ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups"] if os.getuid() == 0 else []


def find_pgbouncer() -> str | None:
    return shutil.which("pgbouncer") or shutil.which("pgbouncer", path="/usr/sbin")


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
        self._port = port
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

    @contextmanager
    def start_pooler(self, mode: str) -> Iterator[str]:
        """Run PgBouncer in front of the server, and yield the database's URL through it."""
        port = free_port()
        settings = {"listen_addr": "127.0.0.1", "listen_port": port, "unix_socket_dir": self._folder}
        settings |= {"pool_mode": mode, "auth_type": "any"}
        lines = ["[databases]", f"* = host=127.0.0.1 port={self._port} user=test", "[pgbouncer]"]
        file = self._folder / "pgbouncer.ini"
        file.write_text("\n".join([*lines, *(f"{name} = {value}" for name, value in settings.items())]))
        file.chmod(0o644)

        def is_listening() -> bool:
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        with subprocess.Popen([*AS_NOBODY, str(find_pgbouncer()), str(file)]) as pooler:
            try:
                wait_until(is_listening)
                yield self.url.replace(f":{self._port}/", f":{port}/")
            finally:
                pooler.kill()

    def _run(self, program: str, *arguments: str) -> None:
        command = [*AS_NOBODY, str(self._programs / program), "-D", str(self._folder / "data"), *arguments]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL, cwd=self._folder)
