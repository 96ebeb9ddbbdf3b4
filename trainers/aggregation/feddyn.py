"""FedDyn: clients' losses are bent so that their own optima lie where that of all of them does."""

from __future__ import annotations

from typing import Annotated, ClassVar

from msgspec import Meta

from trainers.aggregation.rule import Cohort, Combined, Control, Rule, Served


class FedDyn(Rule, frozen=True):
    """Clients' losses are bent until their optima lie where the common one does.

    h ← h - (α/N)·Σᵢ (yᵢ - w) over the clients that sent something, of N, and w ← mean(yᵢ) - h/α.
    The clients' half is in `kinds.local_update`: α·(y - w) - hᵢ is added to gradients, and then hᵢ ← hᵢ - α·(yᵢ - w).
    Holds: h is the mean of all N clients' hᵢ, to rounding, whoever takes part; a fixed point is the common optimum.
    State: {"parameters": h}.
    Source: Acar et al. 2021, arXiv:2111.04263, algorithm 1.
    """

    control: ClassVar[Control] = "feddyn"

    alpha: Annotated[
        float, Meta(gt=0, le=1e6, description="strength of the regularizer that keeps clients near the global model")
    ] = 0.1

    def combine(self, cohort: Cohort, proxy: Served) -> Combined:
        from trainers.aggregation.values import with_buffers
        from trainers.numbers.mean import weighted_sum
        from trainers.weights.layout import PARAMETERS

        models, count = [update.weights for update in cohort.updates], len(cohort.updates)
        flats = [model[PARAMETERS] for model in models]
        before = [value[PARAMETERS] for value in (cohort.state,) if value]
        share = self.alpha / cohort.population
        bent = weighted_sum(
            [*before, cohort.weights[PARAMETERS], *flats], [1.0] * len(before) + [share * count] + [-share] * count
        )
        weights = weighted_sum([*flats, bent], [1.0 / count] * count + [-1.0 / self.alpha])
        return Combined(with_buffers(weights, models, [1.0] * count), {PARAMETERS: bent}, {})
