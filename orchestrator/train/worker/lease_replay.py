"""The repetition of a lease's steps in one process, from its report."""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Mapping
from itertools import count
from typing import Any

from ripieno.orchestrator.engine.core.engine_interfaces import Values
from ripieno.orchestrator.engine.core.messages import REPORT, Ref, Work, is_resident
from ripieno.orchestrator.engine.worker_pools.executor_interface import Execute
from ripieno.orchestrator.train.strategy.lease_messages import ID_BITS, decode_report
from ripieno.trainers.distributed import RANKS


def repeat_lease(work: Work, execute: Execute, values: Values) -> Mapping[str, Ref]:
    """Compute the replica after a lease from the one before it, one gradient at a time. Return its references."""
    report = decode_report(b64decode(str(work.params[REPORT])))
    ids = count((work.id + 1) << ID_BITS)
    common = {name: ref for name, ref in work.inputs.items() if not is_resident(ref)}
    replica = {name: work.inputs[name] for name in ("weights", "state")}
    ranks: dict[str, Any] = {RANKS: report.ranks} if report.ranks else {}
    for step, row in zip(report.steps, report.rows, strict=True):
        inputs = dict(replica)
        for position, params in enumerate(step.describe_gradients(report.state.blocks.per_epoch)):
            gradient = Work(next(ids), row.step, "gradient", {**common, "weights": replica["weights"]}, params | ranks)
            inputs[f"gradient.{position}"] = execute(gradient)[0]["gradient"]
        work_id = work.id if step is report.steps[-1] else next(ids)
        outputs, _ = execute(
            Work(work_id, row.step, "step", inputs, {**(step.params or {}), "model": work.params["model"]})
        )
        values.release(set(inputs.values()) - set(work.inputs.values()))
        replica = {name.rpartition("_")[2]: ref for name, ref in outputs.items()}
    return replica
