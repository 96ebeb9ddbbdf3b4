"""Standard streams tolerate closed pipes, limited encodings and missing descriptors."""

from __future__ import annotations

import io
import os
import subprocess
import sys

import pytest

from ripieno.orchestrator.cli.os_error_handling import wrap_stream

PROGRAM = """
import sys
from ripieno.orchestrator.cli.os_error_handling import wrap_standard_streams as make_lasting
make_lasting()
for number in range(100_000):
    print("line", number)
print("still there", file=sys.stderr)
"""


@pytest.mark.parametrize("stream", ["stdout", "stderr"])
@pytest.mark.slow
def test_a_closed_pipe_is_not_an_error(stream: str) -> None:
    program = PROGRAM.replace("file=sys.stderr", "file=sys.stdout").replace(
        'print("line", number)', f'print("line", number, file=sys.{stream})'
    )
    process = subprocess.Popen(
        [sys.executable, "-c", program], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )
    assert process.stdout is not None
    assert process.stderr is not None
    left, other = (process.stdout, process.stderr) if stream == "stdout" else (process.stderr, process.stdout)
    assert left.readline() == "line 0\n"
    left.close()
    assert other.read() == ("" if stream == "stdout" else "still there\n")
    assert process.wait() == 0


@pytest.mark.parametrize(
    ("encoding", "expected"),
    [("ascii", b"4 ? 5 ?"), ("latin-1", "4 · 5 ?".encode("latin-1")), ("utf-8", "4 · 5 ≥".encode())],
)
def test_unencodable_characters_are_replaced(encoding: str, expected: bytes) -> None:
    raw = io.BytesIO()
    stream = wrap_stream(io.TextIOWrapper(raw, encoding=encoding))
    print("4 · 5 ≥", end="", file=stream, flush=True)
    assert raw.getvalue() == expected


@pytest.mark.slow
def test_output_is_ascii_if_the_encoding_requires_it() -> None:
    poor = {"PYTHONIOENCODING": "ascii", "LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    for command in (["schema"], ["run", "--help"]):
        arguments = [sys.executable, "-m", "ripieno", *command]
        ended = subprocess.run(arguments, env=os.environ | poor, capture_output=True, check=False)
        assert ended.returncode == 0, ended.stderr
        assert ended.stdout.isascii()


def test_closing_a_stream_does_not_affect_other_users() -> None:
    raw = io.BytesIO()
    stream = wrap_stream(io.TextIOWrapper(raw, encoding="utf-8"))
    stream.close()
    print("still", end="", file=stream, flush=True)
    assert raw.getvalue() == b"still"


LEFT = """
import sys, threading, time
threading.Thread(target=time.sleep, args=(600,)).start()
sys.argv = ["ripieno", "list", "--state", "nowhere"]
from ripieno.orchestrator.cli import main
main()
"""


def test_a_command_exits_despite_closed_output_and_leftover_threads() -> None:
    closed = ["sh", "-c", 'exec "$@" >&- 2>&-', "sh", sys.executable, "-c", LEFT]
    assert subprocess.run(closed, env=os.environ | {"PYTHONHASHSEED": "0"}, timeout=60, check=False).returncode == 0
