"""The cost of an AutoHAS search, as it is stated before the start."""

from __future__ import annotations

from typing import NamedTuple

from ripieno.orchestrator.runtime.strategy.batch_assignment import Blocks, count_blocks_per_epoch
from ripieno.orchestrator.search.autohas.strategy.autohas import AutohasSettings
from ripieno.orchestrator.search.autohas.strategy.autohas_base_strategy import FORWARD_COST
from ripieno.orchestrator.search.autohas.strategy.supernet_search import count_training_cost
from ripieno.orchestrator.search.strategy.best_configuration_selection import FinalSelectionSettings
from ripieno.orchestrator.spec import Search


class CostEstimate(NamedTuple):
    """Costs in steps at `search.batch_size`, including validation; see FORWARD_COST."""

    search_steps: float
    training_steps: float
    final_trainings: float

    def describe(self) -> str:
        final = self.final_trainings * self.training_steps
        total = self.search_steps + final
        return (
            f"{total:,.0f} steps ({self.search_steps:,.0f} to search and {final:,.0f} to train the finalists), as "
            f"much as {total / self.training_steps:,.1f} trainings of {self.training_steps:,.0f} steps with their "
            "validation"
        )


def count_one_training(search: Search, final: FinalSelectionSettings, train: int, validation: int) -> float:
    """Return the cost of one ordinary training, given the sizes of the splits."""
    blocks = Blocks(count_blocks_per_epoch(train, search.batch_size, search.drop_last))
    return count_training_cost(final, blocks, validation, search.batch_size)


def estimate_short_runs(search: Search, settings: AutohasSettings, train: int, validation: int) -> CostEstimate:
    """Return the cost if the search takes all of its updates, with the largest searched batch size."""
    sizes = [size for decision in settings.decisions if decision.name == "batch_size" for size in decision.options]
    batch_size = max((size for size in sizes if isinstance(size, int)), default=search.batch_size)
    samples = settings.steps * batch_size + FORWARD_COST * min(settings.validation, validation)
    scoring = settings.updates * samples / search.batch_size
    sharing = _count_sharing_rounds(settings) * settings.share_steps
    training = count_one_training(search, settings.final, train, validation)
    return CostEstimate(settings.candidates * (scoring + sharing), training, settings.final.top * settings.final.seeds)


def _count_sharing_rounds(settings: AutohasSettings) -> int:
    if settings.weights == "fresh":
        return 0
    between_updates = settings.updates - 1
    resets = between_updates // settings.renew if settings.weights == "young" else 0
    return settings.warm_up + between_updates - resets
