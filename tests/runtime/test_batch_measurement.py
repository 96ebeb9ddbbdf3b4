"""Workers measure the size and the loading time of each gradient's batch."""

from __future__ import annotations

import torch

from ripieno.orchestrator.engine.core.messages import COST, LOADING
from ripieno.orchestrator.runtime.workers.batch_measurement import measure_batches
from ripieno.trainers import Context
from ripieno.trainers.data.batch_collation import count_elements
from ripieno.trainers.tasks.dataset_splits import Split
from tests.support.digits_task import Digits


def load(kind, inputs, params, context):
    for size in params["sizes"]:
        context.batch(Split.TRAIN, torch.arange(size))
    return {}, {"loss": 1.0}


def test_a_gradient_reports_only_its_own_micro_batches():
    context = Context(Digits(), 0)
    run = measure_batches(load)
    _, first = run("gradient", {}, {"sizes": [4, 2]}, context.for_work(1))
    _, second = run("gradient", {}, {"sizes": [3]}, context.for_work(2))
    assert first[COST] == 2 * second[COST] > 0
    assert 0 < second[LOADING] < context.loaded.seconds
    assert run("evaluate", {}, {"sizes": [3]}, context)[1] == {"loss": 1.0}


def test_only_tensors_count_as_elements():
    assert count_elements({"ids": torch.zeros(2, 5), "rest": (["text"], None, [torch.zeros(3)])}) == 13
