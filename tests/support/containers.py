"""Stand-ins for containers of deploy/Dockerfile's image, for machines without a container engine.

Each is a testbed host with its own root folder. That has the machine's programs, the files that the Dockerfile copies,
and the container's volumes. Unlike in the image, commands run as root and without limits on memory.
"""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from itertools import count
from pathlib import Path

import pytest

from benchmarks.testbed import Host, Hosts, find_missing_requirement
from benchmarks.testbed.ray_cluster import ENVIRONMENT
from tests.support.deploy_image import ROOT, read_instructions, read_variables
from tests.support.ray_environment import make_ray_home

PATIENCE_S = 240.0
OWN_FOLDERS = ("/home", "/tmp")
COPIED_PROGRAMS = "/image-bin"
"""Stands for /usr/local/bin, which may hold the machine's Python."""

Command = Sequence[str | Path]


def skip_without(*programs: str) -> None:
    """Skip the test unless this machine can make namespaces and has these programs."""
    if missing := find_missing_requirement():
        pytest.skip(missing)
    if absent := [program for program in programs if shutil.which(program) is None]:
        pytest.skip(f"needs {' and '.join(absent)}")


class Container:
    """A container on one of `hosts`, which all others reach by `name`.

    Args:
        volumes: Names of volumes by mount point. Containers that name the same volume share it.
    Attributes:
        root: The container's root folder, as the test sees it. Volumes are not in it; see `locate_volume`.
    """

    def __init__(
        self, hosts: Hosts, host: Host, name: str, variables: Mapping[str, str] = {}, volumes: Mapping[str, str] = {}
    ) -> None:
        self.name, self.host, self.root = name, host, hosts.folder / f"{name}-root"
        self._hosts, self._numbers = hosts, count()
        self._services: list[tuple[subprocess.Popen[bytes], Path]] = []
        (self.workdir,) = read_instructions("WORKDIR")
        self.add_name(name)
        self._copy_image_files()
        self._mount(volumes)
        make_ray_home(self.locate(self.workdir))
        host.environment = {
            **{key: value for key, value in ENVIRONMENT.items() if key != "RAY_AUTH_MODE"},
            "PATH": os.pathsep.join([COPIED_PROGRAMS, host.environment["PATH"]]),
            "HOME": self.workdir,
            "PYTHONPATH": str(ROOT / "benchmarks" / "testbed" / "startup"),
            "TESTBED_ADDRESS": host.address,
            "FASHION_MNIST": "/absent",  # the image lacks it, but this machine may have it
            **read_variables(),
            **variables,
        }

    def add_name(self, name: str) -> None:
        """Make all containers resolve a name to this one."""
        with (self._hosts.folder / "hosts").open("a") as names:
            names.write(f"{self.host.address} {name}\n")

    def locate(self, path: str) -> Path:
        return self.root / Path(path).relative_to("/")

    def start(self, command: Command, **variables: str) -> subprocess.Popen[bytes]:
        """Start a command that keeps running."""
        process, log = self._start(command, variables)
        self._services.append((process, log))
        return process

    def run(self, *command: str | Path, **variables: str) -> str:
        """Run a command that must succeed, and return its output."""
        process, log = self._start(command, variables)
        assert process.wait(PATIENCE_S) == 0, f"{command}: {log.read_text()[-5000:]}\n{self._read_logs()}"
        return log.read_text()

    def wait_for_check(self, command: Command) -> None:
        """Repeat a health check until it passes. Fail if a command from `start` has ended."""
        deadline_s = time.monotonic() + PATIENCE_S
        while self._start(command, {})[0].wait(PATIENCE_S) != 0:
            assert all(process.poll() is None for process, _ in self._services), self._read_logs()
            assert time.monotonic() < deadline_s, f"{command} never passed: {self._read_logs()}"
            time.sleep(0.5)

    def wait_for_port(self, port: int) -> None:
        self.wait_for_check(["bash", "-c", f": </dev/tcp/{self.host.address}/{port}"])

    def _start(self, command: Command, variables: Mapping[str, str]) -> tuple[subprocess.Popen[bytes], Path]:
        log = self._hosts.folder / f"{self.name}-{next(self._numbers)}.log"
        entered = ["chroot", self.root, "env", f"--chdir={self.workdir}", *command]
        return self.host.start(entered, log=log, environment=variables), log

    def _read_logs(self) -> str:
        return "\n".join(f"{self.name}: {log.read_text()[-3000:]}" for _, log in self._services)

    def _copy_image_files(self) -> None:
        for line in read_instructions("COPY"):
            *options, source, target = line.split()
            copy = self.locate(target.replace("/usr/local/bin", COPIED_PROGRAMS))
            copy.parent.mkdir(parents=True, exist_ok=True)
            if (ROOT / source).is_dir():
                shutil.copytree(ROOT / source, copy)
            else:
                shutil.copyfile(ROOT / source, copy)
            for option in options:
                copy.chmod(int(option.removeprefix("--chmod="), 8))

    def _mount(self, volumes: Mapping[str, str]) -> None:
        """Fill the root folder. The mounts exist only in the host's namespace."""
        self.locate("/tmp").mkdir()
        self.locate("/tmp").chmod(0o1777)
        folders = [str(path) for path in Path("/").iterdir() if path.is_dir() and str(path) not in OWN_FOLDERS]
        needed = {str(ROOT), sys.prefix, sys.base_prefix, *self.host.environment["PATH"].split(os.pathsep)}
        needed |= {str(Path(path).parent) for path in needed if path.endswith("/bin")}  # their libraries
        folders += sorted(path for path in needed if path.startswith(tuple(f"{own}/" for own in OWN_FOLDERS)))
        sources = {path: Path(path) for path in folders if Path(path).is_dir()}
        sources |= {target: locate_volume(self._hosts, name) for target, name in volumes.items()}
        lines = []
        for target, source in sources.items():
            self.locate(target).mkdir(parents=True, exist_ok=True)
            lines.append(shlex.join(["mount", "--rbind", str(source), str(self.locate(target))]))
        log = self._hosts.folder / "mount.log"
        assert self.host.start(["sh", "-ec", "\n".join(lines)], log=log).wait() == 0, log.read_text()


def locate_volume(hosts: Hosts, name: str) -> Path:
    """Return the folder of a volume, which is empty at first."""
    folder = hosts.folder / "volumes" / name
    folder.mkdir(parents=True, exist_ok=True)
    return folder
