"""Libraries that a run's processes share or leave out, to save memory."""

import json
import os
import subprocess
import sys

import psutil
import pytest
import torch
from threadpoolctl import threadpool_info

from ripieno.cluster.child_process_entry_points import make_python_command, make_pythonpath_env
from ripieno.cluster.forkserver import FORK_SERVER_ENV
from ripieno.orchestrator.runtime.workers.python_hash_seed import is_command
from tests.support.digits_task import Digits

pytestmark = pytest.mark.integration


WRITER = """
import sys
from ripieno.orchestrator.tracking.lazy_mlflow_import import import_for_metrics, import_for_models
import_for_metrics()
import ripieno.orchestrator.tracking.mlflow_run, ripieno.orchestrator.tracking.system_metrics
assert "pandas" not in sys.modules
import_for_models()
from mlflow.data import from_pandas
from mlflow.models import ModelSignature
"""

COMMAND = """
import sys
from ripieno.orchestrator.runtime.workers.python_hash_seed import get_hash_seed, init_command
init_command()
from ripieno.cluster.forkserver import ForkServer
from ripieno.cluster.runtime_environment import RunEnvironment
from ripieno.orchestrator.runtime.workers import ray_prestart
if sys.argv[1:]:  # as for a spec from a pipe, which rules out a restart
    RunEnvironment({"PYTHONHASHSEED": sys.argv[1]}, key="key").activate()
ray_prestart.WORKER_MODULES = ()
server = ForkServer.new(["json"], ray_prestart.build_base_environment(1, get_hash_seed()))
with ray_prestart._fork_from_command(server, 1) or server.acquire():
    server.fork("builtins:exec", "print(hash('text'))").wait(60)
"""


class Inspected(Digits):
    def loss(self, model, batch):
        blas = {pool["num_threads"] for pool in threadpool_info() if pool["user_api"] == "blas"}
        found = psutil.Process().cmdline()[0], blas, torch.get_num_threads(), is_command()
        assert found == ("forkserver", {1}, 1, False), found
        return super().loss(model, batch)


def test_workers_are_forks_of_the_command_with_their_own_thread_limits(tmp_path):
    spec = {"task": f"{__name__}:Inspected", "tracking": {"enabled": False}, "threads": 1}
    spec["train"] = {"workers": 1, "epochs": 0.1, "optimizer": {"name": "sgd", "lr": 0.1}}
    (tmp_path / "spec.json").write_text(json.dumps(spec))
    unset = (FORK_SERVER_ENV, "RAY_ADDRESS", "OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS")
    environment = {name: value for name, value in os.environ.items() if name not in unset} | make_pythonpath_env()
    command = make_python_command("ripieno", "run", "spec.json", "--json")
    ended = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr
    assert json.loads(ended.stdout.splitlines()[-1])["outcome"] == "done"


@pytest.mark.parametrize(("flags", "arguments", "seed"), [(["-E"], [], "0"), ([], ["7"], "7")])
def test_workers_get_start_up_settings_that_the_command_lacks(flags, arguments, seed):
    def run_python(seed, *words):
        environment = os.environ | make_pythonpath_env() | {"PYTHONHASHSEED": seed}
        return subprocess.check_output([sys.executable, *words], env=environment, text=True)

    program = f"import sys; sys.path[:] = {sys.path!r}{COMMAND}"  # -E ignores PYTHONPATH
    assert run_python("0", *flags, "-c", program, *arguments) == run_python(seed, "-c", "print(hash('text'))")


def test_the_mlflow_writer_imports_pandas_only_for_models():
    subprocess.run([sys.executable, "-P", "-c", WRITER], env=os.environ | make_pythonpath_env(), check=True)
