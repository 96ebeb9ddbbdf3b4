"""The writer's inbox buffers messages and detects the end of the connection."""

import io
import os
import subprocess
import sys

from ripieno.orchestrator.tracking.end_of_run_record import FinalRecord
from ripieno.orchestrator.tracking.writer_message_buffer import Inbox
from ripieno.orchestrator.tracking.writer_messages import Goodbye, Message, Report, encode_frame


def make_stream(*messages: Message) -> io.BytesIO:
    return io.BytesIO(b"".join(map(encode_frame, messages)))


def all_of(inbox: Inbox) -> list[Message]:
    return [message for batch in iter(inbox.take, []) for message in batch]


def test_messages_come_in_order_and_then_none() -> None:
    messages: list[Message] = [Report([str(number)], "") for number in range(50)]
    inbox = Inbox(make_stream(*messages))
    assert all_of(inbox) == messages
    assert inbox.take() == []


def test_after_a_goodbye_without_time_there_is_no_patience() -> None:
    inbox = Inbox(make_stream(Goodbye(FinalRecord("done"), 0.0)))
    all_of(inbox)
    assert not inbox.pause(60.0)


def test_after_a_goodbye_with_time_a_pause_is_short() -> None:
    inbox = Inbox(make_stream(Goodbye(FinalRecord("done"), 60.0)))
    all_of(inbox)
    assert inbox.pause(60.0)


def test_while_the_line_is_open_a_pause_ends_by_itself() -> None:
    read, write = os.pipe()
    with os.fdopen(read, "rb") as stream, os.fdopen(write, "wb") as line:
        inbox = Inbox(stream)
        assert inbox.pause(0.01)
        line.write(encode_frame(Goodbye(FinalRecord("done"), 0.0)))
        line.flush()
        assert inbox.take()
        line.close()
        assert inbox.take() == []


def test_the_process_that_writes_builds_none_of_the_models_of_a_spec() -> None:
    program = (
        "import sys, ripieno.orchestrator.tracking.writer_process; sys.exit('ripieno.orchestrator.spec' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0
