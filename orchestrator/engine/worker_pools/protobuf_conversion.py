"""Conversion of assignments and results between core records and protobuf messages."""

from __future__ import annotations

import msgspec

from ripieno.cluster.text_sanitizing import sanitize_text
from ripieno.orchestrator.engine.core.messages import (
    CONTROL,
    Assignment,
    Cause,
    Failure,
    Ref,
    Result,
    Work,
    is_resident,
)
from ripieno.protos import ripieno_pb2 as pb

MAX_RESULT_BYTES = 3 << 20
"""Size limit of one result with its metrics, which keeps the enclosing message within the stream's limit."""

_packed, _unpacked = msgspec.msgpack.Encoder().encode, msgspec.msgpack.Decoder().decode


def assignment_to_proto(assignment: Assignment) -> pb.Assignment:
    """Convert an assignment. Placement, counting and timeouts stay with the engine."""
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
    """Convert an assignment received by `worker`."""
    inputs = {item.input: Ref(item.value) for item in message.inputs}
    work = Work(message.attempt.work_id, message.round, message.kind, inputs, _unpacked(message.params))
    return Assignment(work, worker, message.attempt.attempt)


def result_to_proto(result: Result) -> pb.Result:
    """Convert a result, omitting the worker and the receive time.

    Raises:
        ValueError: The metrics cannot be sent. The message is meant for the task's author.
    """
    failure = result.failure
    try:
        message = pb.Result(
            attempt=pb.Attempt(work_id=result.work_id, attempt=result.attempt),
            outputs=result.outputs,
            metrics=result.metrics,
            computed_s=result.computed_s,
            report=result.report,
            failure=None
            if failure is None
            else pb.Failure(cause=failure.cause.value, message=failure.message, traceback=failure.traceback),
        )
    except (TypeError, ValueError) as error:  # a non-numeric value or an unencodable name
        raise ValueError(f"a metric cannot be sent: {sanitize_text(str(error))}") from error
    if (size_bytes := message.ByteSize()) > MAX_RESULT_BYTES:
        metrics = len(result.metrics)
        raise ValueError(
            f"a result with {metrics:,} metrics has {size_bytes:,} bytes; the limit is {MAX_RESULT_BYTES:,} bytes. "
            "Report fewer metrics"
        )
    return message


def result_from_proto(message: pb.Result, worker: str, received_s: float) -> Result:
    """Convert a received result. A failure never has outputs, and an unknown cause becomes BAD_REPLY."""
    attempt = message.attempt
    failure = _failure_from_proto(message.failure) if message.HasField("failure") else None
    outputs = {} if failure else {name: Ref(ref) for name, ref in message.outputs.items()}
    metrics = dict(message.metrics)
    return Result(
        attempt.work_id,
        attempt.attempt,
        worker,
        outputs,
        metrics,
        message.computed_s,
        received_s,
        failure,
        message.report,
    )


def _failure_from_proto(message: pb.Failure) -> Failure:
    try:
        return Failure(Cause(message.cause), message.message, message.traceback)
    except ValueError:
        return Failure(
            Cause.BAD_REPLY,
            f"the worker reported the unknown failure cause {message.cause!r} "
            f"(check that it runs the same Ripieno version): {message.message}",
        )
