"""The stand-in device computes the CPU's values, rejects what CUDA rejects, and counts what it is used for."""

import copy
import io
import os

import pytest
import torch
from torch import nn

from ripieno.trainers.rng_seeding import seed_rngs
from tests.support import standin

pytestmark = pytest.mark.integration


def test_the_pytest_process_has_no_standin():
    assert not hasattr(torch, standin.NAME)


@pytest.mark.standin
def test_training_gives_the_bits_of_the_cpu():
    def train(device):
        torch.manual_seed(0)
        inputs, targets = torch.randn(6, 2, 5).to(device), torch.tensor([0, 1, 2] * 2).to(device)
        model = nn.Sequential(nn.Conv1d(2, 4, 2), nn.BatchNorm1d(4), nn.GELU(), nn.Flatten(), nn.Linear(16, 3))
        model = copy.deepcopy(model.to(device))
        optimizer = torch.optim.AdamW(model.parameters(), fused=True)
        for _ in range(3):
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(inputs), targets).backward()
            optimizer.step()
        return {name: tensor.cpu() for name, tensor in model.state_dict().items()}

    assert torch.accelerator.current_accelerator().type == standin.NAME
    torch.testing.assert_close(train(standin.get_device()), train("cpu"), rtol=0, atol=0)


@pytest.mark.standin
def test_recurrent_layers_autocast_and_pinning():
    device, inputs = standin.get_device(), torch.randn(3, 2, 4)
    for layer in (nn.LSTM(4, 5), nn.GRU(4, 5)):
        expected = layer(inputs)[0]
        torch.testing.assert_close(layer.to(device)(inputs.to(device))[0].cpu(), expected)
    with torch.autocast(device.type, torch.bfloat16):
        assert nn.Linear(4, 4).to(device)(inputs.to(device)).dtype is torch.bfloat16
    assert (inputs.is_pinned(), inputs.pin_memory().is_pinned()) == (False, True)
    torch.save(inputs.to(device), file := io.BytesIO())
    assert torch.equal(torch.load(io.BytesIO(file.getvalue()), map_location="cpu"), inputs)


@pytest.mark.standin
def test_the_stand_in_rejects_what_cuda_rejects():
    ones = torch.ones(3, device=standin.get_device())
    for mistake, error, cause in (
        (lambda: ones + torch.ones(3), RuntimeError, "same device"),
        (lambda: torch.stack([ones.sum(), torch.tensor(1.0)]), RuntimeError, "same device"),
        (lambda: ones.uniform_(generator=torch.Generator()), RuntimeError, "generator"),
        (ones.numpy, TypeError, "numpy"),
    ):
        with pytest.raises(error, match=cause):
            mistake()
    if not (child := os.fork()):
        try:
            ones.sum()
        except RuntimeError:
            os._exit(0)
        os._exit(1)
    assert os.waitpid(child, 0)[1] == 0
    for after_a_bad_index in (lambda: ones[torch.tensor([3])], ones.sum):
        with pytest.raises(torch.AcceleratorError):
            after_a_bad_index()


@pytest.mark.standin(memory_bytes=1000)
def test_the_stand_in_counts_transfers_synchronizations_and_memory():
    with standin.measure() as usage:
        values = torch.ones(50).to(standin.get_device(), non_blocking=True)
        assert (values * 2)[:5].cpu().tolist() == [2] * 5
        assert values[0].item() == 1
    assert (usage.to_device_bytes, usage.to_host_bytes, usage.syncs, usage.peak_bytes) == (200, 20, 2, 400)
    with pytest.raises(torch.OutOfMemoryError):
        values.repeat(5)
    values.untyped_storage().resize_(0)
    assert torch.accelerator.memory_allocated() == 0


@pytest.mark.standin
def test_the_device_has_its_own_generator_which_is_seeded_and_restored():
    device, draws = standin.get_device(), []
    before = torch.get_device_module(device).get_rng_state()
    for where in (device, device, torch.device("cpu")):
        with seed_rngs(7, where):
            draws.append(torch.rand(4, device=where).tolist())
    assert draws[0] == draws[1] != draws[2]
    assert torch.equal(torch.get_device_module(device).get_rng_state(), before)


@pytest.mark.standin
def test_operators_count_their_bytes_and_ddp_does_not_wait_for_the_device():
    inputs = torch.ones(5, 4, device=standin.get_device())
    with standin.measure() as usage:
        inputs.view(20).sum()
    assert (usage.operators, usage.read_bytes, usage.written_bytes) == (1, 80, 4)

    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    model = nn.parallel.DistributedDataParallel(nn.Linear(4, 4).to(inputs.device))
    for _ in range(3):  # the second step rebuilds the buckets
        with standin.measure() as usage:
            model(inputs).sum().backward()
    assert (usage.syncs, usage.to_device_bytes) == (0, 0)


@pytest.mark.standin
def test_another_librarys_operator_runs_with_its_cpu_kernel():
    library = torch.library.Library("detection", "DEF")
    library.define("area(Tensor boxes) -> Tensor")
    library.impl("area", lambda boxes: boxes.prod(1), "CPU")
    areas = torch.ops.detection.area(torch.tensor([[2.0, 3.0]]).to(standin.get_device()))
    assert (areas.device, areas.tolist()) == (standin.get_device(), [6.0])
