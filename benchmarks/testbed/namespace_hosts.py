"""Hosts made of Linux namespaces and connected by one switch. No route leads out of them.

Each host has its own network, host name, process ids, /dev/shm, HOME and TMPDIR. All other files, the clocks and the
cores are the machine's. The namespaces have no names and end with the process that made them, even after SIGKILL.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple, Self

import psutil

INTERFACE = "eth0"
BURST, QUEUE = "256kb", "20ms"
"""Token bucket of a rate-limited link: its size, and the longest time that a packet waits for tokens."""

PROGRAMS = {"ip": "iproute2", "tc": "iproute2", "unshare": "util-linux", "nsenter": "util-linux"}
ISOLATED = ("--net", "--mount", "--uts", "--pid")

_INIT = "import signal, sys; signal.signal(signal.SIGCHLD, signal.SIG_IGN); print(flush=True); sys.stdin.read()"
"""Process 1 of a host. It reaps orphans, and exits when its owner's pipe closes; the kernel then kills all others."""


class HostError(RuntimeError):
    """A host could not be set up, or a command on it failed."""


class Traffic(NamedTuple):
    """Bytes on a host's link since the host was made, with packet headers."""

    received: int
    sent: int


@cache
def find_missing_requirement() -> str:
    """Return what this machine lacks for `Hosts`, as a sentence; "" if it lacks nothing."""
    if packages := sorted({package for program, package in PROGRAMS.items() if shutil.which(program) is None}):
        return f"The multi-host testbed needs Linux with {' and '.join(packages)} installed."
    script = (
        "ip link add name x type bridge && ip link add name y type veth peer name z"
        f" && tc qdisc add dev y root tbf rate 1gbit burst {BURST} latency {QUEUE}"
    )
    command = ["unshare", *ISOLATED, "--fork", "--mount-proc", "sh", "-c", script]
    probe = subprocess.run(command, capture_output=True, text=True, check=False)
    if probe.returncode:
        return f"The multi-host testbed needs root, or a privileged container ({probe.stderr.strip()})."
    return ""


class _Namespaces:
    """A set of new namespaces, held open by their process 1."""

    def __init__(self, stack: ExitStack, setup: str = "true") -> None:
        command = ["unshare", *ISOLATED, "--kill-child", "--mount-proc", "sh", "-ec", f'{setup}\nexec "$@"', "-"]
        self.holder = stack.enter_context(
            subprocess.Popen(
                [*command, sys.executable, "-I", "-S", "-c", _INIT],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
        )
        assert self.holder.stdout is not None
        if (line := self.holder.stdout.readline()) != b"\n":
            raise HostError(f"Could not make namespaces: {line.decode().strip()}. {find_missing_requirement()}")
        (self.init,) = psutil.Process(self.holder.pid).children()
        stack.callback(self._close)

    def configure(self, program: str, *lines: str) -> None:
        """Run commands of `ip` or `tc` in the network namespace."""
        command = ["nsenter", f"--target={self.init.pid}", "--net", program, "-batch", "-"]
        done = subprocess.run(command, input="\n".join(lines) + "\n", capture_output=True, text=True, check=False)
        if done.returncode:
            raise HostError(f"{program} failed on {lines}: {done.stderr.strip()}")

    def _close(self) -> None:
        with suppress(psutil.NoSuchProcess):
            self.init.kill()


class Host:
    """One host of `Hosts`.

    Attributes:
        number: Position among the hosts, from 0.
        name: Host name, which all hosts resolve.
        address: IPv4 address.
        environment: Variables of every command started here. May be changed.
    """

    def __init__(self, number: int, folder: Path, switch: _Namespaces, stack: ExitStack) -> None:
        self.number, self.name, self.address = number, _format_name(number), format_address(number)
        self._switch, self._port = switch, f"port{number}"
        self._commands: list[subprocess.Popen[bytes]] = []
        self._limited = False
        local = folder / "local"
        for name in ("home", "tmp"):
            (folder / self.name / name).mkdir(parents=True)
        setup = f"""
            hostname {self.name}
            mount -t tmpfs tmpfs /dev/shm
            mount --bind {folder / self.name} {local}
            mount --bind {folder / "hosts"} /etc/hosts
            [ ! -e /etc/nsswitch.conf ] || mount --bind {folder / "nsswitch.conf"} /etc/nsswitch.conf"""
        self._namespaces = _Namespaces(stack, setup)
        stack.callback(self.kill)
        self._proc = Path("/proc", str(self._namespaces.init.pid))
        inherited = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
        inherited.pop("PYTHONDONTWRITEBYTECODE", None)  # or every process of every host compiles torch and Ray again
        self.environment = inherited | {
            "HOME": str(local / "home"),
            "TMPDIR": str(local / "tmp"),
            "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
        }
        switch.configure(
            "ip",
            f"link add {self._port} type veth peer name {INTERFACE} netns {self._namespaces.init.pid}",
            f"link set {self._port} master bridge up",
        )
        self._namespaces.configure(
            "ip", f"address add {self.address}/24 dev {INTERFACE}", f"link set {INTERFACE} up", "link set lo up"
        )

    def start(
        self, command: Sequence[str | Path], *, log: Path, cwd: Path | None = None, environment: Mapping[str, str] = {}
    ) -> subprocess.Popen[bytes]:
        """Start a command on this host. It ends with the host at the latest.

        Args:
            command: Program and arguments. Programs of this Python environment are found first.
            log: File to which its standard output and error are appended.
            cwd: Its working directory; the caller's by default.
            environment: Added to the host's.
        Returns:
            A parent of the command that exits as the command does. Use `kill` or `list_processes` to send signals.
        """
        enter = ["nsenter", f"--target={self._namespaces.init.pid}", *ISOLATED, "env", f"--chdir={cwd or Path.cwd()}"]
        with log.open("ab") as output:
            process = subprocess.Popen(
                [*enter, *command],
                env={**self.environment, **environment},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        self._commands.append(process)
        return process

    def list_processes(self) -> list[psutil.Process]:
        """Return the host's live processes but its process 1, by the ids that they have on the machine."""
        namespace, found = (self._proc / "ns/pid").readlink(), []
        for pid in psutil.pids():
            with suppress(OSError, psutil.NoSuchProcess):
                if pid != self._namespaces.init.pid and Path(f"/proc/{pid}/ns/pid").readlink() == namespace:
                    process = psutil.Process(pid)
                    if process.status() != psutil.STATUS_ZOMBIE:
                        found.append(process)
        return found

    def kill(self) -> None:
        """Send SIGKILL to all its processes. Its kernel resets their connections, and it can start new commands."""
        while self._signal(signal.SIGKILL):
            time.sleep(0.005)
        for command in self._commands:
            command.send_signal(signal.SIGCONT)
            command.wait()
        self._commands.clear()

    def freeze(self) -> None:
        """Send SIGSTOP to all its processes. Its kernel still accepts connections and acknowledges packets."""
        for command in self._commands:  # nsenter would stop itself with its child, perhaps only after `thaw`
            command.send_signal(signal.SIGSTOP)
        self._signal(signal.SIGSTOP)

    def thaw(self) -> None:
        """Undo `freeze`."""
        self._signal(signal.SIGCONT)
        for command in self._commands:
            command.send_signal(signal.SIGCONT)

    def partition(self) -> None:
        """Drop all packets to and from this host. Its interface stays up, so no process is notified."""
        self._switch.configure("ip", f"link set {self._port} nomaster")

    def heal(self) -> None:
        """Undo `partition`."""
        self._switch.configure("ip", f"link set {self._port} master bridge")

    def limit_rate(self, bits_per_s: float | None) -> None:
        """Limit each direction of its link to this rate; None removes the limit."""
        for side, device in ((self._namespaces, INTERFACE), (self._switch, self._port)):
            if bits_per_s is not None:
                shape = f"tbf rate {round(bits_per_s)}bit burst {BURST} latency {QUEUE}"
                side.configure("tc", f"qdisc replace dev {device} root {shape}")
            elif self._limited:
                side.configure("tc", f"qdisc del dev {device} root")
        self._limited = bits_per_s is not None

    def read_traffic(self) -> Traffic:
        """Return the byte counters of its link."""
        counters = (self._proc / "net/dev").read_text().partition(f"{INTERFACE}:")[2].split()
        return Traffic(int(counters[0]), int(counters[8]))

    def locate(self, path: str | Path) -> Path:
        """Return the path by which the caller reaches an absolute path of this host, such as /dev/shm."""
        return self._proc / "root" / Path(path).relative_to("/")

    def list_namespaces(self, *kinds: str) -> list[str]:
        """Return the files of its namespaces of these kinds ("net", "mnt"), for `setns`."""
        return [str(self._proc / "ns" / kind) for kind in kinds]

    def _signal(self, number: signal.Signals) -> bool:
        processes = self.list_processes()
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)
        return bool(processes)


class Hosts:
    """Hosts on one switch, as a context manager. Leaving it kills their processes and removes their files.

    Args:
        count: Number of hosts, at most 250.
        bits_per_s: Rate of each direction of every link; None for no limit.
    Attributes:
        folder: A folder that all hosts and the caller share.
    Raises:
        HostError: The namespaces could not be made; see `find_missing_requirement`.
    """

    def __init__(self, count: int, bits_per_s: float | None = None) -> None:
        with ExitStack() as stack:
            # Not under TMPDIR, which may be long: Ray's sockets are in here, and a socket's path has 107 characters.
            self.folder = Path(stack.enter_context(TemporaryDirectory(dir="/tmp", prefix="tb")))
            (self.folder / "local").mkdir()
            names = [f"{format_address(number)} {_format_name(number)}\n" for number in range(count)]
            (self.folder / "hosts").write_text("".join(["127.0.0.1 localhost\n", *names]))
            (self.folder / "nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files\n")  # no DNS
            switch = _Namespaces(stack)
            switch.configure("ip", "link add name bridge up type bridge")
            self._hosts = [Host(number, self.folder, switch, stack) for number in range(count)]
            for host in self._hosts:
                host.limit_rate(bits_per_s)
            self._stack = stack.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._stack.close()

    def __getitem__(self, number: int) -> Host:
        return self._hosts[number]

    def __iter__(self) -> Iterator[Host]:
        return iter(self._hosts)

    def __len__(self) -> int:
        return len(self._hosts)


def _format_name(number: int) -> str:
    return f"host-{number}"


def format_address(number: int) -> str:
    """Return the IPv4 address of the host with this number."""
    return f"10.77.1.{number + 1}"
