"""Work and what came of it, as the records of the core and as the messages of `protos/`: nobody else has both."""

from __future__ import annotations

import msgspec

from cluster.plain import plain
from orchestrator.core.records import CONTROL, Assignment, Cause, Failure, Ref, Result, Work, is_resident
from protos import ripieno_pb2 as pb

RESULT_BYTES = 3 << 20
"""Of one result with all its figures, so that the rest of its message has room in what a stream takes."""

_packed, _unpacked = msgspec.msgpack.Encoder().encode, msgspec.msgpack.Decoder().decode


def assignment_to_proto(assignment: Assignment) -> pb.Assignment:
    """What a worker needs of it: how the work is placed, counted and timed stays with the engine."""
    work = assignment.work
    return pb.Assignment(
        attempt=pb.Attempt(work_id=work.id, attempt=assignment.attempt),
        round=work.round,
        kind=work.kind,
        inputs=[pb.Input(input=name, value=ref) for name, ref in work.inputs.items() if not is_resident(ref)],
        params=_packed(work.params),
        control=work.counts in CONTROL,
    )


def assignment_from_proto(message: pb.Assignment, worker: str) -> Assignment:
    """worker: whose stream it came through."""
    inputs = {given.input: Ref(given.value) for given in message.inputs}
    work = Work(message.attempt.work_id, message.round, message.kind, inputs, _unpacked(message.params))
    return Assignment(work, worker, message.attempt.attempt)


def result_to_proto(result: Result) -> pb.Result:
    """All but who says it, and when it was received.

    Raises ValueError, with a sentence for whose figures they are: they cannot be sent.
    """
    failure = result.failure
    try:
        message = pb.Result(
            attempt=pb.Attempt(work_id=result.work_id, attempt=result.attempt),
            outputs=result.outputs,
            metrics=result.metrics,
            computed_s=result.computed_s,
            failure=None
            if failure is None
            else pb.Failure(cause=failure.cause.value, message=failure.message, traceback=failure.traceback),
        )
    except (TypeError, ValueError) as error:  # no number, or a name that no encoding has
        raise ValueError(f"a figure cannot be sent: {plain(str(error))}") from error
    if (size_bytes := message.ByteSize()) > RESULT_BYTES:
        figures = len(result.metrics)
        raise ValueError(f"the {figures:,} figures have {size_bytes:,} bytes, and {RESULT_BYTES:,} can be sent")
    return message


def result_from_proto(message: pb.Result, worker: str, received_s: float) -> Result:
    """A failure has no outputs, whatever the message says; one for a cause that nobody knows is a bad reply."""
    attempt = message.attempt
    failure = _failure(message.failure) if message.HasField("failure") else None
    outputs = {} if failure else {name: Ref(ref) for name, ref in message.outputs.items()}
    figures = dict(message.metrics)
    return Result(attempt.work_id, attempt.attempt, worker, outputs, figures, message.computed_s, received_s, failure)


def _failure(said: pb.Failure) -> Failure:
    try:
        return Failure(Cause(said.cause), said.message, said.traceback)
    except ValueError:
        return Failure(Cause.BAD_REPLY, f"it failed for a cause that nobody knows, {said.cause!r}: {said.message}")
