"""Supervised commands: arguments, output, termination and descendants."""

import os
import queue
import signal
import subprocess
import sys

import psutil
import pytest

from ripieno.cluster.subprocess_supervision import MAX_LINE_BYTES, TAIL_LINES, SupervisedCommand

DAEMON = """
import os, signal, sys, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
ready, announce = os.pipe()
if not os.fork():
    os.setsid()
    if os.fork():
        os._exit(0)
    os.write(announce, str(os.getpid()).encode())
    time.sleep(600)
print(os.getpid(), os.read(ready, 20).decode(), flush=True)
time.sleep(float(sys.argv[1]))
"""
SAVES = """
import signal, subprocess, sys, time
loader = subprocess.Popen(["sleep", "600"])
signal.signal(signal.SIGTERM, lambda *_: (print("saved", loader.poll()), sys.exit(7)))
print("ready", flush=True)
time.sleep(600)
"""


def python(source, *arguments):
    return [sys.executable, "-S", "-c", source, *arguments]


def start(arguments, **options):
    lines = queue.Queue()
    return SupervisedCommand(arguments, on_line=lambda _, line: lines.put(line), **options), lines


def find_processes(line):
    return [psutil.Process(int(pid)) for pid in line.split()]


def test_arguments_environment_and_exit_code_pass_unchanged(tmp_path):
    arguments, lines = ["$HOME; rm *", "", "a b", "'"], []
    source = "import os, sys; print(sys.argv[1:], os.environ['A'], os.getcwd()); sys.exit('bad \\x1b')"
    command = SupervisedCommand(
        python(source, *arguments), env={"A": "b"}, cwd=tmp_path, on_line=lambda *line: lines.append(line)
    )
    assert command.wait() == (1, False, ("bad \\x1b",), "", "")
    assert sorted(lines) == [("stderr", "bad \x1b"), ("stdout", f"{arguments} b {tmp_path}")]


def test_the_last_lines_of_a_failure_have_no_color_codes():
    command = SupervisedCommand(python("raise SystemExit('\\x1b[1m\\x1b[31mbad\\x1b[0m')"), env={})
    assert command.wait().tail == ("bad",)


@pytest.mark.parametrize(("program", "error"), [("no-such-program", FileNotFoundError), (__file__, PermissionError)])
def test_a_program_that_cannot_start_raises(program, error):
    with pytest.raises(error) as raised:
        SupervisedCommand([program])
    assert raised.value.filename == program


def test_output_is_delivered_in_bounded_lines():
    source = r"import os; os.write(1, b'1%\r2%\rdone\r\n\xff\n' + b'n\n' * 100); print('x' * 10**6, end='')"
    command, lines = start(python(source))
    assert len(command.wait().tail) == TAIL_LINES
    delivered = list(lines.queue)
    assert delivered[:2] == ["done", "\ufffd"]
    assert max(map(len, delivered)) == MAX_LINE_BYTES
    assert "".join(delivered[102:]) == "x" * 10**6


@pytest.mark.parametrize("wrapper", [[], ["sh", "-c", '"$@"; echo unreachable', "sh"]])
def test_sigterm_reaches_the_program_before_its_children(wrapper):
    command, lines = start([*wrapper, *python(SAVES)])
    assert lines.get(timeout=60) == "ready"
    command.terminate()
    assert command.wait()[:2] == (-signal.SIGTERM if wrapper else 7, False)
    assert list(lines.queue) == ["saved None"]


def test_a_daemon_does_not_outlive_a_command_that_exits():
    command, lines = start(python(DAEMON, "0"), grace_s=0.1)
    assert command.wait()[:2] == (0, False)
    assert not any(psutil.pid_exists(int(pid)) for pid in lines.get().split())


@pytest.mark.parametrize("ending", ["terminate", "kill", "inner reaper", "outer reaper"])
def test_processes_that_ignore_sigterm_are_killed(ending):
    command, lines = start(python(DAEMON, "600"), grace_s=0.1)
    processes = find_processes(lines.get(timeout=60))
    if ending.endswith("reaper"):
        processes[0].parents()[ending == "outer reaper"].kill()
    else:
        getattr(command, ending)()
    assert command.wait()[:2] == (-signal.SIGKILL, True)
    assert not any(process.is_running() for process in processes)


def test_all_processes_exit_when_their_owner_is_killed():
    source = (
        "import sys; from ripieno.cluster.subprocess_supervision import SupervisedCommand\n"
        "SupervisedCommand(sys.argv[1:], on_line=lambda _, line: print(line, flush=True)).wait()"
    )
    arguments = [sys.executable, "-c", source, *python(DAEMON, "600")]
    with subprocess.Popen(arguments, stdout=subprocess.PIPE, start_new_session=True) as owner:
        processes = find_processes(owner.stdout.readline())
        os.killpg(owner.pid, signal.SIGKILL)
    assert psutil.wait_procs(processes, timeout=60)[1] == []


def test_an_error_of_the_callback_ends_endless_output():
    command = SupervisedCommand(["yes"], on_line=lambda *_: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        command.wait()
