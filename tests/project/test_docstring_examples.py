"""The examples in public docstrings run as scripts, and give the results that they promise."""

import inspect
import re
from contextlib import ExitStack
from textwrap import dedent

import pytest
import torch

import ripieno
from ripieno.distributed import BackupWorkers, balance, check_rebatch
from ripieno.errors import LoopError
from tests.support.controller_deployment import eventually
from tests.support.forked_command import Command
from tests.support.ports import free_port
from tests.support.ray_environment import make_ray_home

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(600)]


def read_example(documented):
    section = inspect.getdoc(documented).partition("\nExample:\n")[2]
    (code,) = re.findall(r"```python\n(.*?)```", dedent(section), re.DOTALL)
    return code


def start_example(documented, folder, condition, **variables):
    """Start an example in a process of its own, which fails unless `condition` holds at the example's end."""
    script = folder / f"example_{documented.__name__}{variables.get('RANK', '')}.py"
    script.write_text(f"{read_example(documented)}\nif __name__ == '__main__':\n    assert {condition}\n")
    environment = {**make_ray_home(folder), "XDG_STATE_HOME": str(folder / "state"), **variables}
    log = script.with_suffix(".log")
    return Command("tests.support.forked_script:main", str(script), output=log, folder=folder, environment=environment)


def run_example(documented, folder, condition):
    with start_example(documented, folder, condition) as process:
        assert process.wait() == 0, process.read_output()


def test_the_task_builds_a_model_that_fits_its_data():
    names = {}
    exec(read_example(ripieno.Task), names)
    task = names["Digits"]()
    image, _ = task.data(ripieno.Split.TEST)[0]
    assert task.model()(image[None]).shape == (1, 10)


def test_check_rebatch_accepts_the_mean_and_refuses_the_sum():
    torch.manual_seed(0)
    example = read_example(check_rebatch)
    exec(example, {})
    with pytest.raises(LoopError, match="loss"):
        exec(example.replace('"mean"', '"sum"'), {})


@pytest.mark.parametrize("documented", [balance, BackupWorkers])
def test_two_ranks_learn_to_add_their_inputs(documented, tmp_path):
    condition = "(model.module.weight - 1).abs().max() < 0.01"
    group = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "WORLD_SIZE": "2"}
    with ExitStack() as stack:
        ranks = [
            stack.enter_context(start_example(documented, tmp_path, condition, RANK=rank, LOCAL_RANK=rank, **group))
            for rank in ("0", "1")
        ]
        for process in ranks:
            assert process.wait() == 0, process.read_output()


@pytest.mark.soak
def test_the_task_is_trained_loaded_and_replayed(tmp_path):
    (tmp_path / "task.py").write_text(read_example(ripieno.Task))
    run_example(ripieno.run, tmp_path, "outcome.metrics['test_accuracy'] > 0.85")
    run_example(ripieno.load, tmp_path, "(predicted == labels).sum() > 80")
    run_example(ripieno.replay, tmp_path, "result.same")


@pytest.mark.soak
def test_the_search_finds_the_minimum(tmp_path):
    run_example(ripieno.search, tmp_path, "result.best_config == {'x': 2}")


@pytest.mark.soak
def test_the_tuner_finds_the_minimum(tmp_path):
    run_example(ripieno.tune.Tuner, tmp_path, "results.get_best_result().config == {'x': 2}")


@pytest.mark.soak
def test_the_merge_averages_its_checkpoints(tmp_path):
    run_example(ripieno.merge, tmp_path, "abs(merged.weight.item() - 2) < 1e-6")


@pytest.mark.soak
def test_the_client_runs_a_command(tmp_path):
    place = {"output": tmp_path / "controller.log", "folder": tmp_path, "environment": make_ray_home(tmp_path)}
    with Command("tests.support.forked_controller:main", '["--local"]', **place) as controller:
        eventually(lambda: "listening at" in controller.read_output())
        run_example(ripieno.Client, tmp_path, "run.status == 'done'")
