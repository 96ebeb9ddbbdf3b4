"""`rate`: most results per second, blind to what they are worth."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, cast

from orchestrator.core.records import Decision, Evidence
from orchestrator.quorum.contention import Contention
from orchestrator.quorum.needs import Need
from orchestrator.quorum.order_table import order_table, remembered
from orchestrator.quorum.tail import estimate_tail


@dataclass(frozen=True, slots=True)
class Rate:
    """Wait for argmax k/T(k), with T(k) the time of a round when every round waits for k; of equals, the larger k.

    Needs timings only. Right where the learning rate grows with k (within 10 % of the best static k, changes of the
    workers included); at a constant learning rate up to 3.9 times slower than that. Waits for all until a round
    has shown all arrivals, the late ones among them. T(k) includes the round's `Tail`; see also `Contention`.

    Cost: one `order_table` a decision. Memory: its times by rank, at most 24.
    Source: Xu, Neglia, Sebastianelli 2020, arXiv:2004.14696, the blind variant; that it is exactly this is not certain.
    """

    needs: ClassVar = frozenset({Need.LATE})

    def decide(self, evidence: Evidence) -> Decision:
        n = evidence.present
        past = cast(Mapping[str, Any], evidence.memory or {"round": None, "k": n, "before": n, "by_rank": None})
        before = past["before"] if past["round"] == evidence.round else past["k"]
        table = order_table(evidence.arrivals, n, current=before, by_rank=remembered(past["by_rank"]))
        if table is None:
            return Decision(n, f"all {n} present: no statistics yet, no round has closed")
        times = estimate_tail(evidence).extend(table.steady())
        k = times.most_results_per_second()
        why = (
            f"k = {k} of {n}: {k / times.at(k):.3g} results/s in rounds of {times.at(k):.3g} s,"
            f" against {n / times.at(n):.3g} results/s for all"
        )
        decision, contention = Contention.from_json(past.get("contention")).check(Decision(k, why), evidence, times)
        memory = {"round": evidence.round, "k": decision.wait_for, "before": before, "by_rank": table.memory()}
        return decision._replace(memory={**memory, "contention": contention.to_json()})
