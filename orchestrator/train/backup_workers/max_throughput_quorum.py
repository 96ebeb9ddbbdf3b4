"""The `rate` quorum: maximize results per second, ignoring gradient noise."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, cast

from ripieno.orchestrator.engine.core.messages import Decision, Evidence
from ripieno.orchestrator.engine.core.quorum_config_requirements import Need
from ripieno.orchestrator.train.backup_workers.arrival_time_estimation import fit_order_table, parse_rank_times
from ripieno.orchestrator.train.backup_workers.round_time_estimates import estimate_tail
from ripieno.orchestrator.train.backup_workers.worker_contention_detection import Contention


@dataclass(frozen=True, slots=True)
class Rate:
    """Wait for argmax k/T(k), where T(k) is the round time if every round waits for k. Ties go to the larger k.

    It needs only timings. When the learning rate grows with k, it is within 10% of the best static k, even as workers
    change. At a constant learning rate it is up to 3.9 times slower than that. It waits for all workers until one
    round's arrivals are known. T(k) includes the round's `Tail`; see also `Contention`.

    Cost: one `fit_order_table` per decision. Memory: at most 24 times.
    Source: after the blind variant in Xu, Neglia, Sebastianelli 2020, arXiv:2004.14696; details may differ.
    """

    needs: ClassVar = frozenset({Need.LATE})

    def decide(self, evidence: Evidence) -> Decision:
        n = evidence.present
        past = cast(Mapping[str, Any], evidence.memory or {"round": None, "k": n, "before": n, "by_rank": None})
        before = past["before"] if past["round"] == evidence.round else past["k"]
        table = fit_order_table(evidence.arrivals, n, current=before, by_rank=parse_rank_times(past["by_rank"]))
        if table is None:
            return Decision(n, "no statistics yet on the speed of the workers")
        times = estimate_tail(evidence).extend(table.get_diagonal())
        k = times.maximize_throughput()
        why = (
            f"this quorum gives the most results per second; {times.describe_step(k)}, "
            f"{k / times.at(k):.3g} results/s (all: {n / times.at(n):.3g})"
        )
        decision, contention = Contention.from_json(past.get("contention")).check(Decision(k, why), evidence, times)
        memory = {"round": evidence.round, "k": decision.wait_for, "before": before, "by_rank": table.memory()}
        return decision._replace(memory={**memory, "contention": contention.to_json()})
