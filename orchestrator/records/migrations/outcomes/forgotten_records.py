"""Recovery of outcomes from a snapshot, if the journal's earlier records are deleted or lost."""

from __future__ import annotations

import zlib
from base64 import b64decode
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress

import msgspec

from ripieno.orchestrator.engine.core.messages import Actions, EventBatch, Joined, Row
from ripieno.orchestrator.records.migrations.outcomes.old_run import OldSnapshot


def recover_gap(snapshot: OldSnapshot, number: int, now_s: float) -> Iterator[tuple[int, EventBatch, Actions]]:
    """Yield event batches for the gap after batch `number`, which came at `now_s`.

    They have the workers that are connected at the snapshot and, for a training, the thinned curves of its statistics.
    """
    rows = defaultdict[tuple[float, int], dict[str, float]](dict)
    stored = next((text for name, text in snapshot.statistics.items() if name.startswith("History.")), "")
    with suppress(zlib.error, msgspec.DecodeError, LookupError, TypeError):
        for name, curve in msgspec.msgpack.decode(zlib.decompress(b64decode(stored)))["curves"].items():
            for time_s, value, step in (point for group in curve["_groups"] for point in group):
                rows[time_s, step][name] = value
    batches = defaultdict[float, Actions](Actions)
    for (time_s, step), metrics in sorted(rows.items()):
        if time_s > now_s:
            batches[time_s].rows.append(Row(step, metrics))
    for position, (time_s, actions) in enumerate(batches.items(), start=number + 1):
        yield min(position, snapshot.batches), EventBatch(time_s, ()), actions
    workers = tuple(Joined(*joined) for joined in snapshot.core["placement"]["workers"].values())
    yield snapshot.batches, EventBatch(snapshot.core["now_s"], workers), Actions()
