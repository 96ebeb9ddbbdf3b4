"""NVIDIA's and AMD's device variables mean what they mean to PyTorch."""

import re

import pytest
import torch
from ray._private.accelerators import AMDGPUAcceleratorManager  # noqa: TID251

from ripieno.cluster import gpu_count_and_ip, gpu_visibility
from ripieno.cluster.gpu_count_and_ip import count_local_gpus
from ripieno.cluster.gpu_visibility import NO_GPUS, make_gpu_variables, read_visible_gpus
from ripieno.cluster.launchers import ClusterError, ResourceRequest, check_fits

CUDA, HIP, ROCR = (f"{prefix}_VISIBLE_DEVICES" for prefix in ("CUDA", "HIP", "ROCR"))


@pytest.fixture(autouse=True)
def clear_variables(monkeypatch, tmp_path):
    monkeypatch.setattr(gpu_visibility, "NVIDIA_DRIVER", tmp_path / "nvidiactl")
    for name in (CUDA, HIP, ROCR):
        monkeypatch.delenv(name, raising=False)


@pytest.mark.parametrize(
    ("vendor", "variables"),
    [
        ("amd", {HIP: "2,3"}),
        ("amd", {CUDA: "2,3"}),
        ("amd", {HIP: "3", CUDA: "0,1,2,3"}),
        ("amd", {HIP: "", CUDA: "1"}),
        ("amd", {ROCR: "4,6"}),
        ("amd", {ROCR: "4,6", HIP: "1"}),
        ("nvidia", {CUDA: "3", HIP: "0,1", ROCR: "2,3"}),
    ],
)
def test_gpus_are_read_narrowed_and_hidden_as_pytorch_sees_them(monkeypatch, vendor, variables):
    def ask_pytorch(changes):
        for name, value in changes.items():
            monkeypatch.setenv(name, value)
        return [str(gpu) for gpu in torch.cuda._parse_visible_devices()]

    monkeypatch.setenv("RAY_OVERRIDE_RESOURCES", '{"GPU": 8}')
    monkeypatch.setattr(torch.version, "hip", "6.4" if vendor == "amd" else None)
    if vendor == "nvidia":
        gpu_visibility.NVIDIA_DRIVER.touch()
    gpus = ask_pytorch(variables)
    assert read_visible_gpus() == gpus
    assert count_local_gpus() == len(gpus)
    assert ask_pytorch(make_gpu_variables(gpus[-1:])) == gpus[-1:]
    assert ask_pytorch(NO_GPUS) == []


@pytest.mark.parametrize(("name", "selected"), [(CUDA, ["2", "3"]), (ROCR, ["0", "1"])])
def test_a_variable_that_ray_ignores_on_amd_is_refused_with_one_that_it_follows(monkeypatch, tmp_path, name, selected):
    monkeypatch.setattr(gpu_count_and_ip, "AMD_DRIVER", tmp_path)
    monkeypatch.setattr(AMDGPUAcceleratorManager, "get_current_node_num_accelerators", lambda: 4)
    monkeypatch.setenv(name, "2,3")
    with pytest.raises(ClusterError, match=name) as refused:
        check_fits(None, [ResourceRequest(gpu=1)])
    monkeypatch.delenv(CUDA, raising=False)
    monkeypatch.setenv(HIP, re.search(rf"{HIP}=(\d,\d)", str(refused.value))[1])
    assert AMDGPUAcceleratorManager.get_current_process_visible_accelerator_ids() == selected
    assert check_fits(None, [ResourceRequest(gpu=1)])["GPU"] == 2
