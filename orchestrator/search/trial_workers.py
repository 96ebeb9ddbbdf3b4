"""The workers that the engine launches for a search over a function or command."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace

from ripieno.cluster.launchers import Member
from ripieno.cluster.worker_connections import SessionCredentials
from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.runtime.workers.worker_launch import list_workers
from ripieno.orchestrator.search.trials.search_trial_worker import ENTRY, PEER_ENTRY, encode_argument
from ripieno.orchestrator.spec import Spec

UPLOAD_S = 60.0
"""Time for uploading the last checkpoints of a searched command that was stopped."""


def describe_trial_workers(
    started: Started, spec: Spec, endpoint: SessionCredentials, tracking: Mapping[str, str] = {}
) -> Iterator[Member]:
    """Describe each worker. A searched command gets the variables `tracking`."""
    assert spec.search is not None
    for settings, worker in list_workers(started, spec, endpoint):
        member = replace(worker, entry=ENTRY, argument=encode_argument(settings, spec, started, tracking))
        if spec.search.command:
            grace_s = spec.search.grace_s + (UPLOAD_S if spec.storage else 0.0)
            member = replace(member, peer_entry=PEER_ENTRY, evictable=True, independent=True, grace_s=grace_s)
        yield member
