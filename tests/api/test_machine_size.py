"""A machine's size under mocked cgroup files, compared with Ray's reading of the same files."""

import os
from collections.abc import Mapping
from pathlib import Path

import psutil
import pytest

from ripieno._shared import machine_size
from ripieno._shared.machine_size import measure_machine
from ripieno.orchestrator.controller.cluster_capacity import get_local_capacity
from ripieno.orchestrator.runs.from_python.script_cluster import choose_workers

CORES = 128
GIB = 1 << 30
HOST_BYTES = psutil.virtual_memory().total


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(machine_size, "CGROUPS", tmp_path)
    monkeypatch.setattr(machine_size, "OWN_CGROUPS", tmp_path / "own")
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: range(CORES))
    return tmp_path


def write(root: Path, files: Mapping[str, object]) -> None:
    for name, content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{content}\n", encoding="latin-1")


def test_a_search_and_a_local_controller_take_the_size_of_their_container(root: Path) -> None:
    write(root, {"cpu.max": "800000 100000", "memory.max": GIB})
    capacity = get_local_capacity()
    assert (capacity.total["CPU"], capacity.memory_gb["CPU"]) == (8, GIB / 1e9)
    assert choose_workers(500, {"cpu": 1}, None) == 8
    assert choose_workers(500, {"cpu": 1, "memory_gb": 0.5}, None) == 2


@pytest.mark.parametrize(
    "files",
    [
        {},
        {"cpu.max": "250000 100000", "memory.max": GIB},
        {"cpu.max": "50000 100000"},
        {"cpu.max": "max 100000", "memory.max": "max"},
        {"cpu/cpu.cfs_quota_us": 400000, "cpu/cpu.cfs_period_us": 50000, "memory/memory.limit_in_bytes": GIB},
        {"cpu/cpu.cfs_quota_us": -1, "cpu/cpu.cfs_period_us": 100000, "memory/memory.limit_in_bytes": 2**63 - 4096},
    ],
)
def test_a_container_has_the_size_that_ray_reads(root: Path, files: Mapping[str, object]) -> None:
    from ray._common.utils import get_system_memory
    from ray._private.utils import _get_docker_cpus  # noqa: TID251

    write(root, {"own": "4:memory:/docker/1\n3:cpu,cpuacct:/docker/1\n0::/", **files})
    cpu_files = ("cpu/cpu.cfs_quota_us", "cpu/cpu.cfs_period_us", "cpuset/cpuset.cpus", "cpu.max")
    quota = _get_docker_cpus(*(str(root / name) for name in cpu_files))
    machine = measure_machine()
    assert machine.cpus == max(1, int(quota or CORES))
    assert machine.memory_bytes == get_system_memory(f"{root}/memory/memory.limit_in_bytes", f"{root}/memory.max")


@pytest.mark.parametrize(
    ("folder", "limit", "usage", "prefix"),
    [("", "memory.max", "memory.current", ""), ("memory", "memory.limit_in_bytes", "memory.usage_in_bytes", "total_")],
)
def test_the_page_cache_is_not_in_use(root: Path, folder: str, limit: str, usage: str, prefix: str) -> None:
    from ray._private.utils import get_cgroup_used_memory  # noqa: TID251

    group = root / folder
    keys = (f"{prefix}inactive_file", f"{prefix}active_file")
    write(group, {limit: GIB, usage: 9000, "memory.stat": f"shmem 5\n{keys[0]} 700\n{keys[1]} 20"})
    assert measure_machine().used_bytes == get_cgroup_used_memory(f"{group}/memory.stat", f"{group}/{usage}", *keys)


def test_the_lowest_limits_of_nested_groups_apply(root: Path) -> None:
    write(root, {"own": "0::/user.slice/a:b.scope", "other/cpu.max": "100000 100000"})
    cache = {"memory.stat": "inactive_file 0\nactive_file 0"}
    write(root / "user.slice", {"cpu.max": "300000 100000", "memory.max": 5000, "memory.current": 4900, **cache})
    write(root / "user.slice/a:b.scope", {"cpu.max": "max 100000", "memory.max": 2000, "memory.current": 700, **cache})
    machine = measure_machine()
    assert (machine.cpus, machine.memory_bytes, machine.used_bytes, machine.free_bytes) == (3, 2000, 700, 100)


def test_cached_inodes_do_not_fill_a_jobs_limit(root: Path) -> None:
    write(root, {"own": "0::/job"})
    stat = "inactive_file 0\nactive_file 0\nslab_reclaimable 900"
    write(root / "job", {"memory.max": 1000, "memory.current": 1000, "memory.stat": stat})
    assert measure_machine().used_bytes == 100


def test_a_slurm_job_under_cgroup_v1(root: Path) -> None:
    write(root, {"own": "4:memory:/slurm/job_7/step_0\n3:cpu,cpuacct:/slurm/job_7/step_0\n2:pids:/other"})
    write(root / "cpu/slurm/job_7", {"cpu.cfs_quota_us": 600000, "cpu.cfs_period_us": 100000})
    write(root / "memory", {"slurm/job_7/memory.limit_in_bytes": GIB, "other/memory.limit_in_bytes": 1})
    machine = measure_machine()
    assert (machine.cpus, machine.memory_bytes) == (6, GIB)


@pytest.mark.parametrize("text", ["", "0", "-5", "1 0", "1 2 3", "nan inf", "\xff\x00", "0::/\x00"])
def test_malformed_files_set_no_limit(root: Path, text: str) -> None:
    write(root, dict.fromkeys(["own", "cpu.max", "memory.max", "memory.current", "memory.stat"], text))
    machine = measure_machine()
    assert (machine.cpus, machine.memory_bytes) == (CORES, HOST_BYTES)
    write(root, {"memory.max": GIB})
    assert measure_machine().free_bytes == GIB


def test_macos_has_neither_cgroups_nor_affinity(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "sched_getaffinity")
    machine = measure_machine()
    assert (machine.cpus, machine.memory_bytes) == (os.cpu_count(), HOST_BYTES)
