"""Ray and the fork server start during validation, and stop whether or not a run follows."""

from __future__ import annotations

import sys
from pathlib import Path
from tempfile import gettempdir

import pytest
import ray

from ripieno.cluster.forkserver import ForkServer
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runtime.workers.ray_prestart import Prestart
from ripieno.orchestrator.spec import Spec, SpecInvalid
from tests.support.remote_worker import wait_until

begin = Prestart.begin  # the original, which conftest.py replaces
SPEC = {"task": "tests.support.digits_task:Digits", "train": {"workers": 1, "optimizer": {"name": "sgd", "lr": 0.1}}}
pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore")]  # Ray's own


def has_exited(fork_server: ForkServer) -> bool:
    return not (Path(gettempdir()) / f"ripieno-zygote-{fork_server.name}").exists()


def test_prestart_connects_preloads_worker_imports_and_stops_on_exit(ray_cluster: str) -> None:
    with Prestart(ray_cluster) as ahead:
        begin(ahead, Spec.model_validate(SPEC))
        ahead.wait()
        assert ray.is_initialized()
        assert ahead.fork_server is not None
        with ahead.fork_server.fork(
            "tests.support.forked_entry_points:describe", "1", path=sys.path, environment={"OMP_NUM_THREADS": "1"}
        ) as child:
            child.wait(120)
    assert not ray.is_initialized()
    wait_until(lambda: ahead.fork_server is not None and has_exited(ahead.fork_server), within_s=120)


def test_failed_validation_leaves_no_prestarted_process(ray_cluster: str) -> None:
    ahead = Prestart(ray_cluster)
    with pytest.raises(SpecInvalid, match="module 'nowhere'"), ahead:
        check({**SPEC, "task": "nowhere:Task"}, prestart=lambda spec: begin(ahead, spec))
    wait_until(
        lambda: ahead.fork_server is not None and has_exited(ahead.fork_server) and not ray.is_initialized(),
        within_s=120,
    )


@pytest.mark.parametrize(
    ("wrong", "key"),
    [
        ({"seed": -1}, "seed"),
        ({"train": {**SPEC["train"], "quorum": {"static": {"k": 9}}}}, "train.quorum"),  # type: ignore[dict-item]
    ],
)
def test_prestart_does_not_begin_for_an_invalid_spec(wrong: dict[str, object], key: str) -> None:
    started: list[Spec] = []
    with pytest.raises(SpecInvalid, match=key):
        check({**SPEC, **wrong}, prestart=started.append)
    assert not started
