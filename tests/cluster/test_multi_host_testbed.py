"""The multi-host testbed: isolation, rate limits, byte counters, faults and cleanup."""

from __future__ import annotations

import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from benchmarks.testbed import Host, Hosts, find_missing_requirement
from tests.support.remote_worker import wait_until

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(bool(find_missing_requirement()), reason=find_missing_requirement()),
]

SERVER = """
import socket
with socket.create_server(("", 7000)) as server:
    print("ready", flush=True)
    while True:
        with server.accept()[0] as peer:
            while peer.recv(1 << 20):
                pass
"""
CLIENT = """
import socket, sys
with socket.create_connection(("host-1", 7000), float(sys.argv[2])) as peer:
    peer.sendall(bytes(int(sys.argv[1])))
    peer.shutdown(socket.SHUT_WR)
    peer.recv(1)
"""


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    """Two, with a server on host 1."""
    with Hosts(2) as hosts:
        log = hosts.folder / "server.log"
        hosts[1].start(["python", "-c", SERVER], log=log)
        wait_until(lambda: "ready" in log.read_text(), within_s=60)
        yield hosts


def send(hosts: Hosts, size: int = 1, timeout_s: float = 60) -> bool:
    """Return whether the server on host 1 receives this many bytes from host 0."""
    command = ["python", "-c", CLIENT, str(size), str(timeout_s)]
    return hosts[0].start(command, log=hosts.folder / "client.log").wait() == 0


def run_shell(host: Host, script: str, log: Path) -> str:
    assert host.start(["sh", "-ec", script], log=log).wait() == 0, log.read_text()
    return log.read_text()


def test_hosts_share_no_local_files_and_have_no_route_out(hosts: Hosts, tmp_path: Path) -> None:
    run_shell(hosts[0], 'touch /dev/shm/a "$HOME/a" "$TMPDIR/a"', tmp_path / "0")
    assert run_shell(hosts[1], 'find /dev/shm "$HOME" "$TMPDIR" -type f; hostname', tmp_path / "1") == "host-1\n"
    assert hosts[0].locate("/dev/shm/a").exists()
    assert [line.split()[0] for line in run_shell(hosts[0], "ip route", tmp_path / "2").splitlines()] == [
        "10.77.1.0/24"
    ]


def test_a_limited_link_is_no_faster_than_its_rate_and_counts_its_bytes(hosts: Hosts) -> None:
    size = 4_000_000
    hosts[1].limit_rate(80e6)
    began_s = time.monotonic()
    assert send(hosts, size)
    assert time.monotonic() - began_s > 0.9 * size * 8 / 80e6
    assert size < hosts[1].read_traffic().received < 1.2 * size
    assert hosts[1].read_traffic().sent < 0.1 * size
    hosts[1].limit_rate(None)
    assert send(hosts)


@pytest.mark.parametrize(("fault", "repair"), [("partition", "heal"), ("freeze", "thaw")])
def test_a_host_is_silent_until_its_fault_is_repaired(hosts: Hosts, fault: str, repair: str) -> None:
    assert send(hosts)
    getattr(hosts[1], fault)()
    assert not send(hosts, timeout_s=0.3)
    getattr(hosts[1], repair)()
    assert send(hosts)


def test_a_killed_host_has_no_processes_and_starts_new_ones(hosts: Hosts, tmp_path: Path) -> None:
    hosts[1].freeze()
    hosts[1].kill()
    assert hosts[1].list_processes() == []
    assert not send(hosts)
    assert run_shell(hosts[1], "echo again", tmp_path / "log") == "again\n"


def test_no_process_outlives_an_owner_that_was_killed() -> None:
    program = """
import sys, time
from benchmarks.testbed import Hosts
hosts = Hosts(1)
hosts[0].start(["sleep", "600"], log=hosts.folder / "log")
while not hosts[0].list_processes():
    time.sleep(0.01)
print(hosts.folder, flush=True)
sys.stdin.read()
"""
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as owner:
        assert owner.stdout is not None
        folder = owner.stdout.readline().decode().strip()
        started = psutil.Process(owner.pid).children(recursive=True)
        owner.kill()
    _, left = psutil.wait_procs(started, timeout=10)
    assert len(started) >= 5
    assert [process for process in left if process.status() != psutil.STATUS_ZOMBIE] == []
    shutil.rmtree(folder)
