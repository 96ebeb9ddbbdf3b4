"""A run's trace, sent to an OTLP collector by the real writer process."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

import pytest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.trace.v1.trace_pb2 import Span

from ripieno.orchestrator.engine.core.messages import Actions, EventBatch
from ripieno.orchestrator.tracking import Destination, FinalRecord, Tracker
from ripieno.orchestrator.tracking.params_and_tags import encode_queue_tags
from tests.support.tracked_runs import STARTED_MS, closed_round, sqlite_uri, started, track

pytestmark = pytest.mark.integration


ROUNDS = 3
HISTORY = [
    (EventBatch(step, ()), Actions([], [], closed=[closed_round(step, step - 1, step)]))
    for step in range(1, ROUNDS + 1)
]


class Collector(ThreadingHTTPServer):
    """Stores the spans that it receives, by name."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Sent)
        self.spans = defaultdict[str, list[Span]](list)


class _Sent(BaseHTTPRequestHandler):
    server: Collector

    def do_POST(self) -> None:
        sent = ExportTraceServiceRequest.FromString(self.rfile.read(int(self.headers["Content-Length"])))
        for span in (
            span for resource in sent.resource_spans for scope in resource.scope_spans for span in scope.spans
        ):
            self.server.spans[span.name].append(span)
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        """Log nothing."""


@pytest.fixture
def collector() -> Iterator[Collector]:
    with Collector() as collector:
        Thread(target=collector.serve_forever, daemon=True).start()
        yield collector
        collector.shutdown()


@pytest.mark.usefixtures("forked_writers")
def test_all_engines_of_a_run_add_to_one_trace(
    tmp_path: Path, collector: Collector, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"http://127.0.0.1:{collector.server_port}")
    for name, value in encode_queue_tags("ann", waited_s=2.5, evictions=0, part="CPU").items():
        monkeypatch.setenv(name, value)
    for outcome in ("interrupted", "done"):
        tracker = Tracker.start(started(), tmp_path, Destination(sqlite_uri(tmp_path), "experiment"))
        track(tracker, HISTORY)
        assert tracker.finish(FinalRecord(outcome), 100.0).complete
    spans = collector.spans
    (run,), (wait,) = spans["run"], spans["wait"]
    assert {span.trace_id for of_name in spans.values() for span in of_name} == {run.trace_id}
    assert (run.parent_span_id, wait.parent_span_id) == (b"", run.span_id)
    assert [engine.parent_span_id for engine in spans["engine"]] == [run.span_id] * 2
    assert (run.start_time_unix_nano, wait.end_time_unix_nano) == ((STARTED_MS - 2500) * 10**6, STARTED_MS * 10**6)
    assert len(spans["round"]) == 2 * ROUNDS
    assert {span.parent_span_id for span in spans["round"]} == {engine.span_id for engine in spans["engine"]}
