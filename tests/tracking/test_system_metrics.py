"""System metrics are sampled without filling the writer's inbox."""

from __future__ import annotations

import socket

from ripieno.orchestrator.runtime.result_files.final_results_payload import FinalRecord
from ripieno.orchestrator.tracking.metrics_from_events import Point
from ripieno.orchestrator.tracking.mlflow_writer_connection import Entries, Goodbye, Inbox, SystemMetrics, encode_frame
from ripieno.orchestrator.tracking.name_sanitizing import SYSTEM, sanitize_name
from ripieno.orchestrator.tracking.system_metrics import SystemMonitor

POINT = Point("system/cpu_utilization_percentage", 12.5, 1_700_000_000_000, 7)


def test_system_metrics_use_mlflows_names() -> None:
    points = list(SystemMonitor(zero_ms=0).points())
    assert {
        "system/cpu_utilization_percentage",
        "system/system_memory_usage_megabytes",
        "system/disk_usage_percentage",
        "system/network_receive_megabytes",
    } <= {point.key for point in points}
    for point in points:
        assert point.key.startswith(SYSTEM)
        assert point.key == sanitize_name(point.key)
        assert point.step == point.timestamp_ms // 1000
        assert point.value >= 0


def test_the_writers_own_items_are_delivered_in_order_until_the_connection_ends() -> None:
    ours, theirs = socket.socketpair()
    inbox = Inbox(theirs.makefile("rb"))
    inbox.put(SystemMetrics([POINT]))
    assert list(inbox.take()) == [SystemMetrics([POINT])]
    assert not inbox.ends_within(0.0)
    ours.sendall(encode_frame(Entries([], whole=True)) + encode_frame(Goodbye(FinalRecord("done"), 10.0)))
    ours.close()
    assert inbox.ends_within(10.0)
    inbox.put(SystemMetrics([POINT]))
    assert [type(message) for message in inbox.take()] == [Entries, Goodbye]
    assert list(inbox.take()) == []
    theirs.close()
