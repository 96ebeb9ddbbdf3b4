"""An OpenTelemetry trace of a run: its time in the queue, its engine processes, and their logged rounds."""

from __future__ import annotations

import time
from collections.abc import Sequence
from hashlib import sha256

from opentelemetry.context import Context
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.sdk.trace.id_generator import RandomIdGenerator
from opentelemetry.trace import NonRecordingSpan, SpanContext, TraceFlags, set_span_in_context

from ripieno.orchestrator.engine.core.messages import ClosedRound
from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.tracking.params_and_tags import get_start_ms, read_queue_tags

MS = 1_000_000  # in ns


class RunTrace:
    """The spans of one engine process. All engines of a run add to one trace, and gaps between them are waits.

    `is_new` is true for a run's first engine. Spans are sent in batches to OTEL_EXPORTER_OTLP_ENDPOINT, and are lost if
    the collector is unreachable.
    """

    def __init__(self, started: Started, *, is_new: bool) -> None:
        self._zero_ns = get_start_ms(started) * MS
        ids = sha256(f"{started.run} {started.started_at}".encode()).digest()
        self._root = SpanContext(
            int.from_bytes(ids[:16]), int.from_bytes(ids[16:24]), is_remote=True, trace_flags=TraceFlags(1)
        )
        queue_tags = read_queue_tags()
        attributes = {"service.name": "ripieno", "ripieno.run": started.run, **queue_tags}
        self._provider = TracerProvider(resource=Resource.create(attributes), id_generator=_RootIdGenerator(self._root))
        self._provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
        self._tracer = self._provider.get_tracer(__name__)
        within = _make_parent_context(self._root)
        self._waited_ns = round(1e9 * float(queue_tags.get("ripieno.waited_s", 0)))
        if is_new and self._waited_ns:
            self._tracer.start_span("wait", within, start_time=self._zero_ns - self._waited_ns).end(self._zero_ns)
        now_ns = self._zero_ns if is_new else time.time_ns()
        self._engine = self._tracer.start_span("engine", within, start_time=now_ns)

    def add(self, rounds: Sequence[ClosedRound]) -> None:
        """Add a span for each closed round."""
        within = _make_parent_context(self._engine.get_span_context())
        for closed in rounds:
            opened_ns, closed_ns = (
                self._zero_ns + round(1e9 * time_s) for time_s in (closed.opened_s, closed.closed_s)
            )
            attributes = {"round": closed.round, "wait_for": closed.wait_for, "arrived": closed.arrived}
            self._tracer.start_span("round", within, attributes=attributes, start_time=opened_ns).end(closed_ns)

    def end(self, outcome: str, *, finished: bool) -> None:
        """End the engine's span, and the run's span if `finished`. Blocks until the spans are sent or have failed."""
        self._engine.end()
        if finished:
            attributes = {"outcome": outcome}
            self._tracer.start_span(
                "run", Context(), attributes=attributes, start_time=self._zero_ns - self._waited_ns
            ).end()
        self._provider.shutdown()


class _RootIdGenerator(RandomIdGenerator):
    """An id generator that gives the run's root span its predetermined ids."""

    def __init__(self, root: SpanContext) -> None:
        self._root, self._root_used = root, False

    def generate_trace_id(self) -> int:
        self._root_used = True
        return self._root.trace_id

    def generate_span_id(self) -> int:
        if not self._root_used:
            return super().generate_span_id()
        self._root_used = False
        return self._root.span_id


def _make_parent_context(parent: SpanContext) -> Context:
    return set_span_in_context(NonRecordingSpan(parent), Context())
