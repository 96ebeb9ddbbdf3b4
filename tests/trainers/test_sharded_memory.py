"""No rank holds a whole sharded model, on its device or in host memory."""

import ctypes
import os
import re
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.multiprocessing.reductions import StorageWeakRef
from torch.testing._internal.distributed.fake_pg import FakeStore

from ripieno import Task
from ripieno.trainers import Context, run_kind
from ripieno.trainers.distributed.backend_config import TrainerSettings
from ripieno.trainers.distributed.cross_host_tensor_transfer import Owner, Range, VectorTransfer
from ripieno.trainers.distributed.distributed_model import BACKENDS, Gang, GangModel
from ripieno.trainers.distributed.parameter_shards import Shards
from ripieno.trainers.distributed.rank_collectives import Ranks
from ripieno.trainers.distributed.sharded_model_all_reduce import ShardedReplica
from tests.support import standin
from tests.support.device_usage_task import USAGE, read_steps
from tests.trainers.test_device_budgets import train

pytestmark = pytest.mark.integration


M_MMAP_THRESHOLD = -3
LAYERS, WIDTH = 96, 1024
MODEL_BYTES = 4 * LAYERS * WIDTH * (WIDTH + 1)


class Deep(Task):
    def model(self, layers=LAYERS, frozen_base=False):
        blocks = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(layers))
        blocks[:-1].requires_grad_(not frozen_base)
        return blocks

    def data(self, split):
        return []


def join_as_one_of_eight(device, rank=1):
    """Join torch's fake process group, whose collectives exchange nothing."""
    os.environ |= {"RANK": str(rank), "LOCAL_RANK": "0", "WORLD_SIZE": "8", "DS_ACCELERATOR": "cpu"}
    dist.init_process_group("fake", store=FakeStore(), rank=rank, world_size=8)
    return Ranks(rank, 8, device, first_host_size=8)


def measure_host_peak(build):
    """Return by how many bytes `build` raises this process's resident memory at most."""

    def read_bytes(field):
        return 1024 * int(re.search(rf"{field}:\s+(\d+)", Path("/proc/self/status").read_text())[1])

    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 1 << 16)  # count live tensors, not the heap's fragmentation
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    before = read_bytes("VmRSS")
    build()
    return read_bytes("VmHWM") - before


@pytest.mark.standin
@pytest.mark.parametrize(("rank", "frozen_base"), [(0, False), (7, False), (1, True)])
def test_one_fsdp_rank_of_eight_peaks_at_a_quarter_of_the_model(rank, frozen_base):
    Ranks.broadcast_object = lambda self, value: value  # the fake group broadcasts nothing
    gang = Gang(join_as_one_of_eight(standin.get_device(), rank))

    def build(layers=LAYERS):
        arguments = {"layers": layers, "frozen_base": frozen_base}
        gang.model(arguments, TrainerSettings(engine="fsdp"), Context(Deep(), 0, gang.ranks.device), {})

    build(layers=6)  # imports
    with standin.measure() as usage:
        host_bytes = measure_host_peak(build)  # includes the stand-in's memory
    assert MODEL_BYTES / 8 <= usage.peak_bytes <= MODEL_BYTES / 4
    assert host_bytes <= MODEL_BYTES / 4


@pytest.mark.standin
def test_a_model_that_was_built_whole_reaches_the_device_one_block_at_a_time():
    model, ranks = Deep().model(layers=32), join_as_one_of_eight(standin.get_device())
    with standin.measure() as usage:
        GangModel(model, TrainerSettings(engine="fsdp"), ranks, {})
    assert usage.peak_bytes <= MODEL_BYTES * 32 / LAYERS / 4


@pytest.mark.standin
def test_one_zero_3_rank_of_eight_holds_only_its_partitions():
    """DeepSpeed does not support the stand-in, so this runs on the CPU, in the child that the marker provides."""
    gang = Gang(join_as_one_of_eight(torch.device("cpu")))
    training = TrainerSettings(
        engine="deepspeed", options={"stage": 3, "config": {}}, optimizer={"name": "sgd", "lr": 0.1}
    )
    gang.model({"layers": 6}, training, Context(Deep(), 0), {})
    host_bytes = measure_host_peak(lambda: gang.model({}, training, Context(Deep(), 0), {}))
    assert host_bytes <= MODEL_BYTES / 2  # an eighth each for weights, master weights and gradients


def build_zero_backend(stage, offloads, optimizer, ranks):
    """Return a backend, and a function that runs a backward pass on it."""
    zero = {"reduce_bucket_size": 1000, "offload_optimizer": {"device": "cpu" if offloads else "none"}}
    options, module = {"stage": stage, "config": {"zero_optimization": zero}}, nn.Linear(16, 16)
    engine = GangModel(
        module, TrainerSettings(engine="deepspeed", options=options, optimizer=optimizer), ranks, {}
    ).engine
    return engine, lambda: engine.backward(engine.model(lambda: module(torch.ones(1, 16)).sum()))


@pytest.mark.standin
def test_zero_keeps_neither_replaced_optimizer_state_nor_a_discarded_gradient():
    ranks, adam = join_as_one_of_eight(torch.device("cpu")), {"name": "adamw", "lr": 0.1}
    for case in [(1, False, adam), (2, False, None), (2, True, adam)]:
        engine, backward = build_zero_backend(*case, ranks)
        states = engine.shards.optimizer.state
        backward()
        engine.step()
        first = [StorageWeakRef(tensor.untyped_storage()) for state in states.values() for tensor in state.values()]
        states.clear()
        assert {storage.expired() for storage in first} == {True}, case
        for end, has_stepped in ((engine.discard, False), (engine.step, True)):
            backward()
            end()
            assert any(states.values()) == has_stepped, case


@pytest.mark.standin
@pytest.mark.parametrize(
    ("options", "plain_bytes"),
    [
        ({"workers": 1}, 20),  # weights, gradients, two moments, and a temporary of AdamW's foreach kernels
        pytest.param({"workers": 2}, 20, marks=pytest.mark.soak),
        pytest.param({"workers": 2, "local_steps": 2}, 24, marks=pytest.mark.soak),  # and the outer momentum
        pytest.param({"workers": 2, "precision": "bfloat16", "model": {"frozen": 28}}, 6, marks=pytest.mark.soak),
    ],
    ids=str,
)
def test_an_fsdp_step_needs_little_more_device_memory_than_a_plain_one(tmp_path, options, plain_bytes):
    (usage := tmp_path / "usage").mkdir()
    os.environ[USAGE], epochs = str(usage), 0.012 * options["workers"]
    train(
        tmp_path, 2, "tests.support.device_usage_task:Shardable", trainer="fsdp", batch_size=2, epochs=epochs, **options
    )
    assert max(step.peak_bytes for step in read_steps(usage)) <= 1.25 * plain_bytes * 32 * 256 * 257 / 2


@pytest.mark.standin
def test_an_offloaded_replica_stays_in_host_memory():
    BACKENDS["deepspeed"] = BACKENDS["fsdp"]  # DeepSpeed does not support the stand-in
    gang, model = Gang(join_as_one_of_eight(standin.get_device())), {"model": {"layers": 2}}
    options = {"stage": 2, "config": {"zero_optimization": {"offload_optimizer": {"device": "cpu"}}}}
    context, trainer = Context(Deep(), 0, gang.ranks.device), {"engine": "deepspeed", "options": options}
    gang.model(model["model"], TrainerSettings(**trainer), context, {})
    weights = run_kind("init", {}, model, Context(Deep(), 0))[0]["weights"]
    with standin.measure() as usage:
        ShardedReplica(gang).run("load", {"weights": weights}, {**model, "trainer": trainer}, context)
    assert usage.to_device_bytes == 0


@pytest.mark.standin
@pytest.mark.parametrize("fused", [False, True])
def test_optimizer_state_that_left_the_device_between_steps_gives_the_same_weights(fused):
    def train(*, reload):
        weight = nn.Parameter(torch.ones(4, device=standin.get_device()))
        optimizer = torch.optim.AdamW([weight], fused=fused)
        transfer = VectorTransfer(Ranks(0, 1, weight.device, 1), [Owner(weight, [Range(0, 0, 4)])])
        shards = Shards(optimizer, transfer, 4)
        for step in range(3):
            weight.grad = torch.full_like(weight, step + 1)
            optimizer.step()
            if reload:
                state = {
                    name: torch.empty(template.shape) for name, template in shards.describe_optimizer_state().items()
                }
                shards.write_optimizer_state(state)
                shards.read_optimizer_state(state)
        return weight.tolist()

    assert train(reload=True) == train(reload=False)
