"""A temporary worker calls functions, exchanges values without shared memory, and reports errors and crashes."""

import os
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import ray

from ripieno.cluster.launchers import connect_to_ray
from ripieno.orchestrator.engine.core.messages import Cause, Failure
from ripieno.orchestrator.engine.worker_pools.executor_interface import WorkFailed
from ripieno.orchestrator.errors import NoPlace
from ripieno.orchestrator.runtime.workers import temporary_worker
from ripieno.orchestrator.runtime.workers.ray_prestart import Prestart
from ripieno.orchestrator.runtime.workers.resource_reservations import NODES_VARIABLE
from ripieno.orchestrator.runtime.workers.temporary_worker import launch_single_worker
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.tracking import model_export_on_worker
from tests.support.fork_server import get_fork_server

pytestmark = pytest.mark.integration


SPEC = {"task": "tests.support.digits_task:Digits", "train": {"workers": 1}, "threads": 1}


def reverse(folder, text: str) -> int:
    print(text)
    folder.write("7.inner", [bytes(folder.read("given.bytes"))[::-1]])
    return os.getpid()


def divide(folder, number: float) -> float:
    return 1 / number


def misreport(folder) -> int:
    return "one"


def crash(folder) -> None:
    os._exit(3)


def test_remote_calls_work_without_shared_memory(monkeypatch, capsys):
    monkeypatch.setattr(temporary_worker, "WorkerSettings", partial(temporary_worker.WorkerSettings, share=False))
    cluster, content = Prestart(None), bytes(range(256)) * 20_000
    cluster.fork_server = get_fork_server()
    with launch_single_worker(Spec.model_validate(SPEC), cluster) as worker:
        worker.folder.write("given.bytes", [content])
        assert worker.call(reverse, "printed", inputs=["given.bytes"], work_id=7) != os.getpid()
        assert bytes(worker.folder.read("7.inner")) == content[::-1]
        assert "printed" in capsys.readouterr().err
        with pytest.raises(WorkFailed, match="ZeroDivisionError"):
            worker.call(divide, 0)
        assert worker.call(divide, 4) == 0.25
        with pytest.raises(WorkFailed) as invalid:
            worker.call(misreport)
        assert invalid.value.failure.cause is Cause.BAD_REPLY
        with pytest.raises(WorkFailed, match="status 3"):
            worker.call(crash)


def test_a_worker_that_cannot_fit_is_not_awaited():
    spec = Spec.model_validate({**SPEC, "resources": {"per_worker": {"gpu": 64}}})
    with pytest.raises(NoPlace), launch_single_worker(spec, Prestart(None)):
        pass


def read_visible(folder) -> str:
    return os.environ["CUDA_VISIBLE_DEVICES"]


@pytest.mark.soak
@pytest.mark.parametrize("has_controller", [True, False])
def test_an_export_starts_while_the_next_run_holds_the_gpu(monkeypatch, has_controller):
    spec = Spec.model_validate({**SPEC, "resources": {"per_worker": {"gpu": 1}}})
    monkeypatch.setenv("RAY_OVERRIDE_RESOURCES", '{"GPU": 1}')
    if has_controller:
        monkeypatch.setenv(NODES_VARIABLE, "{}")
    with connect_to_ray(None, cpus=1 if has_controller else 2):
        assert ray.util.placement_group([{"CPU": 1, "GPU": 1}]).wait(60)
        cluster = Prestart(ray.get_runtime_context().gcs_address)
        cluster.fork_server = get_fork_server()
        with launch_single_worker(spec, cluster, uses_gpus=False) as worker:
            assert worker.call(read_visible) == ""


@pytest.mark.parametrize("cause", [Cause.LOST_NODE, Cause.OUT_OF_MEMORY, Cause.USER_ERROR])
def test_an_export_is_left_to_the_engines_machine_unless_its_own_code_failed(tmp_path, monkeypatch, cause):
    monkeypatch.setenv(model_export_on_worker.EXPORT_CLUSTER_VARIABLE, "127.0.0.1:9")
    for name in ("RunFolder", "JournalReader", "parse_stored"):
        monkeypatch.setattr(model_export_on_worker, name, Mock())
    monkeypatch.setattr(temporary_worker, "needs_worker", Mock(return_value=True))
    monkeypatch.setattr(temporary_worker, "launch_single_worker", Mock(side_effect=WorkFailed(Failure(cause, "why"))))
    export = partial(model_export_on_worker.export_on_worker, None, SimpleNamespace(weights=tmp_path), tmp_path, None)
    if cause is Cause.USER_ERROR:
        with pytest.raises(WorkFailed, match="why"):
            export()
    else:
        assert export() is False
