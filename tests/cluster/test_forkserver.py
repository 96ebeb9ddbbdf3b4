"""The fork server: what its children inherit, and that they exit with their requester."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from tempfile import gettempdir

import psutil
import pytest

from ripieno.cluster.forkserver import Child, ChildEnded, ForkServer, ForkServerUnavailable
from tests.support.fork_server_children import WARM
from tests.support.remote_worker import wait_until

CHILDREN = "tests.support.fork_server_children"


@pytest.fixture(scope="module")
def fork_server() -> Iterator[ForkServer]:
    """Kept between the tests, as a run keeps it."""
    fork_server = ForkServer.new([WARM, "no.such.module"], {"FOR_ALL": "1"})
    with fork_server.acquire():
        yield fork_server


def home(fork_server: ForkServer) -> Path:
    return Path(gettempdir()) / f"ripieno-zygote-{fork_server.name}"


def is_alive(pid: int) -> bool:
    with suppress(psutil.NoSuchProcess):
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    return False


@pytest.fixture
def staying(fork_server: ForkServer, tmp_path: Path) -> Callable[..., Child]:
    def fork(**options: bool) -> Child:
        child = fork_server.fork(f"{CHILDREN}:stay", str(tmp_path / "started"), path=sys.path, **options)
        wait_until((tmp_path / "started").exists)
        return child

    return fork


def test_a_child_has_the_servers_imports_and_the_requesters_environment(
    fork_server: ForkServer, tmp_path: Path
) -> None:
    before = os.umask(0)
    for number in range(2):
        os.umask(number)
        with (tmp_path / "output").open("w") as log:
            streams = (0, log.fileno(), log.fileno())
            with fork_server.fork(
                f"{CHILDREN}:describe",
                str(number),
                path=[*sys.path, "imported"],
                environment={"FOR_ONE": "x"},
                name="worker-7",
                streams=streams,
            ) as child:
                child.wait(60)
        assert (tmp_path / "output").read_text().split() == [
            *(str(number), "x", "None", Path.cwd().name, "True", str(os.getpriority(os.PRIO_PROCESS, 0))),
            *("True", "1", "worker-7", "True", str(number)),
        ]
    os.umask(before)


@pytest.mark.parametrize(
    ("entry", "argument", "why"),
    [
        ("fail", "so", r"ended with ValueError\('so'\)"),
        ("leave", "3", "ended with status 3"),
        ("nowhere", "", "ended with AttributeError"),
    ],
)
def test_a_childs_exit_status_is_reported(fork_server: ForkServer, entry: str, argument: str, why: str) -> None:
    with (
        fork_server.fork(f"{CHILDREN}:{entry}", argument, path=sys.path) as child,
        pytest.raises(ChildEnded, match=why),
    ):
        child.wait(60)


def test_killing_a_child_is_reported_and_kills_its_descendants(staying: Callable[..., Child]) -> None:
    with staying() as child:
        (grandchild,) = psutil.Process(child.pid).children()
        child.kill()
        with pytest.raises(ChildEnded, match="status -9"):
            child.wait(60)
        wait_until(lambda: not is_alive(grandchild.pid))


def test_a_hanging_child_exits_with_its_requester(staying: Callable[..., Child]) -> None:
    child = staying()
    pid = child.pid
    os.kill(pid, signal.SIGSTOP)
    child.close()
    wait_until(lambda: not is_alive(pid))


def test_a_detached_child_outlives_its_requester(fork_server: ForkServer, staying: Callable[..., Child]) -> None:
    child = staying(outlives=True)
    pid = child.pid
    child.close()
    with fork_server.fork(f"{CHILDREN}:leave", "0", path=sys.path) as later:
        later.wait(60)  # the other's exit has been noticed by now
    assert is_alive(pid)
    os.kill(pid, signal.SIGKILL)


def test_children_exit_with_a_killed_fork_server_and_a_new_one_starts(tmp_path: Path) -> None:
    fork_server = ForkServer.new()
    with (
        fork_server.acquire(),
        fork_server.fork(f"{CHILDREN}:stay", str(tmp_path / "started"), path=sys.path) as child,
    ):
        wait_until((tmp_path / "started").exists)
        os.kill(psutil.Process(child.pid).ppid(), signal.SIGKILL)
        with pytest.raises(ChildEnded, match="fork server"):
            child.wait(60)
        wait_until(lambda: not is_alive(child.pid))
        with fork_server.fork(f"{CHILDREN}:leave", "0", path=sys.path) as again:
            again.wait(60)


@pytest.mark.slow
def test_an_unused_fork_server_exits_and_cleans_up() -> None:
    fork_server = ForkServer.new()
    with fork_server.acquire(), fork_server.fork(f"{CHILDREN}:leave", "0", path=sys.path) as child:
        assert home(fork_server).stat().st_mode & 0o777 == 0o700
        child.wait(60)
    wait_until(lambda: not home(fork_server).exists())


def test_a_folder_accessible_to_other_users_is_rejected() -> None:
    fork_server = ForkServer.new()
    home(fork_server).mkdir(0o755)
    try:
        with pytest.raises(ForkServerUnavailable, match="mode 700"):
            fork_server.acquire()
    finally:
        home(fork_server).rmdir()


def test_the_first_requesters_output_pipe_closes_when_it_exits() -> None:
    """Otherwise a reader of the pipe would also wait for the fork server, which others still need."""
    fork_server = ForkServer.new()
    first = (
        f"from ripieno.cluster.forkserver import ForkServer; held = ForkServer({fork_server.name!r}).acquire(); "
        "print('there', flush=True); input()"
    )
    with subprocess.Popen(
        [sys.executable, "-c", first], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as user:
        assert user.stdout is not None
        assert user.stdin is not None
        assert user.stdout.readline() == "there\n"
        with fork_server.acquire(), fork_server.fork(f"{CHILDREN}:leave", "0", path=sys.path) as child:
            child.wait()  # its imports are now done
            user.stdin.write("\n")
            user.stdin.close()
            assert user.stdout.read() == ""


def test_a_forked_server_inherits_modules_but_not_files_or_argv(tmp_path, fork_server):
    with Path(os.devnull).open() as devnull, (tmp_path / "output").open("w") as output:
        streams = (devnull.fileno(), output.fileno(), 2)
        fork_server.fork(f"{CHILDREN}:start_from_here", str(tmp_path), path=sys.path, streams=streams).wait(30)
    assert (tmp_path / "output").read_text() == "checked\n"
