"""What `ripieno.distributed` costs and needs on GPUs. The oracles are plain PyTorch, and counts of bytes."""

import os

import pytest
import torch

from ripieno.cluster.forkserver import ForkServer
from tests.support.own_loops import devices
from tests.support.own_loops.launch import assert_identical, launch, train
from tests.support.standin import streams

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(600)]


def assert_absence_is_cheap_and_harmless(results):
    assert_identical(results)
    torch.testing.assert_close(results[0]["weights"], devices.recompute(), rtol=1e-3, atol=1e-4)
    assert results[1]["held"]["lag"] == devices.LAG
    assert results[1]["held"]["on device"] < 0.5


@pytest.mark.standin
def test_missed_gradients_wait_in_bounded_host_memory_and_cross_streams_in_order(tmp_path):
    (races := tmp_path / "races").touch()
    os.environ[streams.RACES] = str(races)
    assert_absence_is_cheap_and_harmless(train(tmp_path, "devices:train", fork_server=ForkServer.get_inherited()))
    assert not set(races.read_text().splitlines())


@pytest.mark.standin
@pytest.mark.parametrize(("fault", "named"), [("shared", "--gpus"), ("nccl", "/dev/shm")])
def test_a_failure_to_connect_the_gpus_names_its_cause(tmp_path, fault, named):
    codes, output = launch(tmp_path, "devices:train", fork_server=ForkServer.get_inherited(), fault=fault)
    assert all(codes)
    assert any("LoopError" in line and named in line for line in output.splitlines()), output


def test_scripts_send_ddps_bytes_during_backward(tmp_path):
    sent, _ = train(tmp_path, "traffic:measure")
    for variant in ("eager", "compiled model", "compiled wrapper", "unused head", "reversed layers", "bfloat16"):
        assert sent[variant]["in backward"] > 0.4, variant
        assert sent[variant]["gradients"] == pytest.approx(1, abs=0.05), variant
    assert sent["broadcast"] == pytest.approx(0, abs=0.05)
