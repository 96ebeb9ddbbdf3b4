"""The writer's inbox buffers messages and detects the end of the connection."""

import io
import os
import subprocess
import sys

from ripieno.orchestrator.runtime.result_files.final_results_payload import FinalRecord
from ripieno.orchestrator.tracking.mlflow_writer_connection import Goodbye, Inbox, Message, Report, encode_frame


def make_stream(*messages: Message) -> io.BytesIO:
    return io.BytesIO(b"".join(map(encode_frame, messages)))


def drain(inbox: Inbox) -> list[Message]:
    return [message for batch in iter(inbox.take, []) for message in batch]


def test_messages_arrive_in_order_followed_by_none() -> None:
    messages: list[Message] = [Report([str(number)], "") for number in range(50)]
    inbox = Inbox(make_stream(*messages))
    assert drain(inbox) == messages
    assert inbox.take() == []


def test_pause_returns_false_after_a_goodbye_with_zero_timeout() -> None:
    inbox = Inbox(make_stream(Goodbye(FinalRecord("done"), 0.0)))
    drain(inbox)
    assert not inbox.pause(60.0)


def test_pause_returns_early_after_a_goodbye_with_a_timeout() -> None:
    inbox = Inbox(make_stream(Goodbye(FinalRecord("done"), 60.0)))
    drain(inbox)
    assert inbox.pause(60.0)


def test_pause_times_out_while_the_connection_is_open() -> None:
    read, write = os.pipe()
    with os.fdopen(read, "rb") as stream, os.fdopen(write, "wb") as line:
        inbox = Inbox(stream)
        assert inbox.pause(0.01)
        line.write(encode_frame(Goodbye(FinalRecord("done"), 0.0)))
        line.flush()
        assert inbox.take()
        line.close()
        assert inbox.take() == []


def test_the_writer_process_builds_no_spec_models() -> None:
    program = (
        "import sys, ripieno.orchestrator.tracking.mlflow_writer_process\n"
        "sys.exit('ripieno.orchestrator.spec' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0
