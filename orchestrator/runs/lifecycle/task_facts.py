"""The answers that the migration of a resumed run's state needs from its task, which is loaded on first use."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING

from ripieno.orchestrator.engine.spaces.architecture_parameters import list_covering_architectures
from ripieno.orchestrator.runs.lifecycle.run_storage_handles import OpenRun
from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask
from ripieno.orchestrator.search.autohas.autohas_search_definition import build_settings
from ripieno.trainers.errors import WeightsMismatch
from ripieno.trainers.models.supernet_weight_slicing import Share, SubnetMapping
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.huggingface import HuggingFaceTask
from ripieno.trainers.tasks.lightning.task import LightningTask

if TYPE_CHECKING:
    from torch import Tensor

    from ripieno.trainers import Context


class LocalTaskFacts:
    """The `TaskFacts` of a run, from its task in this process."""

    def __init__(self, run: OpenRun) -> None:
        self._run = run

    @cached_property
    def _task(self) -> LocalTask:
        return self._run.local()

    def count_samples(self, split: str) -> int:
        return self._task.samples(Split(split))

    def keeps_order(self) -> bool:
        return self._task.inspect(lambda context: isinstance(context.task, LightningTask) and context.task._keeps_order)

    def list_shares(self) -> Sequence[Share]:
        settings = build_settings(self._run.spec)
        largest_first = list_covering_architectures(settings.decisions, settings.final.plan.training)[::-1]

        def describe(context: Context) -> list[Share]:
            return [share for one in largest_first for share in SubnetMapping.from_model(context.new_model(one)).shares]

        return self._task.inspect(describe)

    def explain_other_head(self, weights: Mapping[str, Tensor]) -> str:
        def compare(context: Context) -> str:
            try:
                if isinstance(context.task, HuggingFaceTask):
                    arguments = self._run.spec.section.build_arguments
                    context.outline(arguments).layout.require_fits("the snapshot's weights", weights)
            except WeightsMismatch as mismatch:
                return str(mismatch).rstrip(".")
            return ""

        return self._task.inspect(compare)
