"""DeepSpeed checkpoints load as initial weights without executing pickled code."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from ripieno.orchestrator.runtime.models.model_reference_resolution import SourceMissing, find_model_file
from tests.support.model_files import load_model_tensors

pytestmark = pytest.mark.integration


@pytest.mark.soak
def test_a_checkpoint_of_any_zero_stage_loads_all_ranks_weights(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", "-m"]
    environment = os.environ | {"DS_ACCELERATOR": "cpu", "OMP_NUM_THREADS": "1"}
    subprocess.run(
        [*command, "tests.support.write_zero_checkpoints", str(tmp_path)], env=environment, check=True, timeout=300
    )
    for stage in "123":
        found = load_model_tensors(find_model_file(str(tmp_path / stage), tmp_path))
        trained = load_model_tensors(tmp_path / stage / "trained.safetensors")
        assert found.keys() > trained.keys() | {"head.bias", "norm.running_mean"}
        assert all(torch.equal(found[name], tensor) for name, tensor in trained.items())


def test_a_universal_checkpoint_loads_parameters_and_buffers(tmp_path: Path) -> None:
    weight, mean = torch.randn(3, 2), torch.randn(2)
    saved(tmp_path, {"module": {"norm.mean": mean, "weight": torch.empty(0)}, "param_shapes": [{"weight": (3, 2)}]})
    (tmp_path / "step" / "zero" / "weight").mkdir(parents=True)
    torch.save(weight.flatten(), tmp_path / "step" / "zero" / "weight" / "fp32.pt")
    found = load_model_tensors(find_model_file(str(tmp_path), tmp_path))
    assert found.keys() == {"norm.mean", "weight"}
    assert torch.equal(found["weight"], weight)
    assert torch.equal(found["norm.mean"], mean)


def test_a_checkpoint_with_pickled_code_is_rejected(tmp_path: Path) -> None:
    saved(tmp_path, {"module": {}, "param_shapes": None, "more": RunsCodeWhenUnpickled(tmp_path / "touched")})
    with pytest.raises(SourceMissing, match=r"\w+\.mkdir.*zero_to_fp32"):
        find_model_file(str(tmp_path), tmp_path)
    assert not (tmp_path / "touched").exists()


class RunsCodeWhenUnpickled:
    """Makes a folder when it is unpickled."""

    def __init__(self, folder: Path) -> None:
        self._folder = str(folder)

    def __reduce__(self) -> tuple[object, tuple[str]]:
        return os.mkdir, (self._folder,)


def saved(folder: Path, states: dict[str, object]) -> None:
    (folder / "latest").write_text("step")
    (folder / "step").mkdir()
    torch.save(states, folder / "step" / "mp_rank_00_model_states.pt")
