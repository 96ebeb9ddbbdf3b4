"""A Task's attributes in inference mode and under the compiler, on the meta device: the stand-in GPU has neither."""

from functools import cached_property

import torch
from torch import nn

from ripieno.trainers.model_execution_options import CompileOptions, ComputeOptions
from ripieno.trainers.tasks.losses import start_loss
from ripieno.trainers.tasks.task_on_device import view_on_device
from tests.support.late_read_tasks import Holding

META = torch.device("meta")
BATCH = torch.empty(4, 64, device=META), torch.empty(4, dtype=torch.int64, device=META)


def test_what_first_moves_in_inference_mode_serves_training():
    task = view_on_device(Holding(), META)
    model = nn.Linear(64, 10, device=META)
    with torch.inference_mode():
        task.loss(model, BATCH)
    task.loss(model, BATCH).backward()
    assert model.weight.grad is not None


class Compiled(Holding):
    _compute = ComputeOptions(compile=CompileOptions(backend="eager", fullgraph=True))

    @cached_property
    def factors(self):
        return torch.ones(10)

    def penalize(self, model):
        return (model.bias * self.factors).sum()

    def loss(self, model, batch):
        self.has_run = True
        return super().loss(model, batch) + self.penalize(model)


def test_a_loss_that_reads_held_tensors_compiles_to_one_graph_for_any_number_of_tasks():
    model = nn.Linear(64, 10, device=META)
    torch.compiler.reset()
    for number in range(3):
        task = Compiled()
        with torch.compiler.set_stance("fail_on_recompile" if number else "default"):
            loss, _ = start_loss(view_on_device(task, META), model, BATCH, 4)
        assert loss.is_meta
        assert task.has_run
        assert task.mean.is_cpu
