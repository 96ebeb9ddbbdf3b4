"""Multi-GPU and quantization tests, which `make gpu` omits. Run them with `pytest -m gpu`."""

from contextlib import closing
from importlib.util import find_spec

import pytest
import torch

from ripieno import replay, run
from ripieno.cluster.gpu_count_and_ip import count_local_gpus
from ripieno.cluster.shared_memory import SharedFolder
from ripieno.orchestrator.cli.doctor_cluster_runs import check_cluster
from ripieno.orchestrator.engine.core.messages import Ref, Work
from ripieno.orchestrator.engine.tensor_store.shared_memory_store import SharedValues
from ripieno.orchestrator.runtime.workers.local_rank_supervision import GangEnded
from ripieno.orchestrator.runtime.workers.multi_rank_worker import Gang
from ripieno.orchestrator.runtime.workers.worker_process_setup import GPU, TaskSettings
from ripieno.trainers import Context, run_kind
from tests.runtime.workers.test_gang_failures import PARAMS, TASK
from tests.scripts.test_own_loop_on_gpus import assert_absence_is_cheap_and_harmless
from tests.support.gpt_task import HangingRank
from tests.support.own_loops import launch

pytestmark = [
    pytest.mark.integration,
    pytest.mark.gpu,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not torch.accelerator.is_available(), reason="there is no GPU"),
]
two_gpus = pytest.mark.skipif(count_local_gpus() < 2, reason="needs two GPUs")
ZERO_3 = {"deepspeed": {"stage": 3}}


def run_spec(state, task, gpu, **section):
    spec = {"task": f"tests.support.{task}", "resources": {"per_worker": {"gpu": gpu}}, "state": str(state)}
    outcome = run({**spec, **section, "tracking": {"enabled": False}})
    assert outcome.outcome == "done", outcome.reason
    return outcome


@two_gpus
@pytest.mark.parametrize(
    ("workers", "gpu", "trainer"),
    [(2, 1, None), (2, 1, "fsdp"), (1, 2, "ddp"), (1, 2, "fsdp"), (1, 2, ZERO_3)],
    ids=str,
)
def test_gpu_training_matches_the_cpu_and_replays_exactly(tmp_path, workers, gpu, trainer):
    train = {"workers": workers, "batch_size": 10, "quorum": "full", "optimizer": {"name": "adamw", "lr": 0.01}}
    on_cpu = run_spec(tmp_path, "gpt_task:Tiny", 0, train=train)
    on_gpu = run_spec(tmp_path, "gpt_task:OnMeta", gpu, train={**train, "trainer": trainer}, deterministic="strict")
    assert on_gpu.metrics["test_loss"] == pytest.approx(on_cpu.metrics["test_loss"], rel=1e-3)
    if trainer is None:
        assert replay(on_gpu.run, state=tmp_path).weights_sha256 == on_gpu.weights_sha256


@pytest.mark.skipif(not all(map(find_spec, ("bitsandbytes", "torchao"))), reason="pip install '.[quantization]'")
@pytest.mark.parametrize("quantization", ["nf4", "llm int8", "torchao int8"])
def test_adapters_learn_on_a_quantized_base(tmp_path, quantization):
    train = {"workers": 1, "epochs": 1, "batch_size": 64, "optimizer": {"name": "adamw", "lr": 0.02}}
    outcome = run_spec(
        tmp_path, "quantized_task:Quantized", 1, train={**train, "model": {"quantization": quantization}}
    )
    assert outcome.metrics["test_loss"] < 1.5


@two_gpus
def test_tasks_and_scripts_skip_a_straggler_and_survive_a_kill():
    assert [finding for finding in check_cluster(None) if not finding.passed] == []


@two_gpus
def test_a_balanced_script_with_backup_workers_matches_the_cpu(tmp_path):
    assert_absence_is_cheap_and_harmless(launch.train(tmp_path, "devices:train"))


def test_a_scripts_ranks_may_not_share_a_gpu(tmp_path):
    codes, output = launch.launch(tmp_path, "devices:train", fault="shared")
    assert all(codes)
    assert "--gpus" in output


@two_gpus
def test_the_rank_that_hangs_is_named(tmp_path):
    with closing(SharedFolder(tmp_path / "values", create=True)) as folder:
        SharedValues(folder).put(Ref("w"), run_kind("init", {}, {"model": {}}, Context(HangingRank(), 1))[0]["weights"])
        gang = Gang(TaskSettings(TASK, 1, device=GPU, ranks=2), folder.path, min_timeout_s=2.0)
        params = {**PARAMS, "trainer": {**PARAMS["trainer"], "engine": "fsdp"}}
        for number in (1, 2):
            gang.execute(Work(number, 0, "local_steps", {"weights": Ref("w")}, params))
        with pytest.raises(GangEnded, match=r"process 1 .*gpt_task.py.* in loss"):
            gang.execute(Work(3, 0, "local_steps", {"weights": Ref("w")}, params))
