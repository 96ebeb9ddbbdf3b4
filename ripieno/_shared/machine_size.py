"""The CPUs and memory that this process may use, within the limits of its container, Slurm job or systemd unit.

Ray reads the same cgroup files, but only those of the topmost group, and has no public function for it.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil

CGROUPS = Path("/sys/fs/cgroup")
OWN_CGROUPS = Path("/proc/self/cgroup")

MEMORY_FILES = (("memory.max", "memory.current", ""), ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_"))
"""For cgroup v2 and v1: the limit, the usage, and the prefix of the keys in memory.stat that include subgroups."""


class MemoryLimit(NamedTuple):
    """The memory of the host or a cgroup.

    Attributes:
        used_bytes: Without the page cache, as in Ray.
        group: The device and inode of the cgroup, which are the same in every container; empty for the host.
        is_nested: The cgroup is not the topmost one.
    """

    total_bytes: int
    used_bytes: int
    group: tuple[int, ...] = ()
    is_nested: bool = False


class MachineSize(NamedTuple):
    """The part of a machine that this process may use.

    Attributes:
        cpus: At least 1. A fractional quota is rounded down, as in Ray.
        memory_limits: Those that apply, the lowest first. A higher one can be reached first, because others share it.
    """

    cpus: int
    memory_limits: tuple[MemoryLimit, ...]

    @property
    def memory_bytes(self) -> int:
        return self.memory_limits[0].total_bytes

    @property
    def used_bytes(self) -> int:
        return self.memory_limits[0].used_bytes

    @property
    def free_bytes(self) -> int:
        return min(limit.total_bytes - limit.used_bytes for limit in self.memory_limits)


def measure_machine() -> MachineSize:
    """Return this machine's size now. A cgroup file that is missing or malformed sets no limit."""
    return MachineSize(_count_cpus(), _list_memory_limits())


def _count_cpus() -> int:
    counts = [len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1]
    for group in _list_groups("cpu"):
        text = _read(group / "cpu.max") or f"{_read(group / 'cpu.cfs_quota_us')} {_read(group / 'cpu.cfs_period_us')}"
        with suppress(ValueError):  # such as "max"
            quota, period = map(int, text.split())
            if quota >= 0 and period > 0:
                counts.append(quota // period)
    return max(1, min(counts))


def _list_memory_limits() -> tuple[MemoryLimit, ...]:
    host = psutil.virtual_memory()
    limits = []
    for group in _list_groups("memory"):
        for limit_file, usage_file, prefix in MEMORY_FILES:
            text = _read(group / limit_file)
            if text.isdecimal() and 0 < int(text) <= host.total:
                is_nested = group not in (CGROUPS, CGROUPS / "memory")
                used_bytes = min(_read_used_bytes(group, usage_file, prefix, is_nested=is_nested), int(text))
                with suppress(OSError):
                    folder = group.stat()
                    limits.append(MemoryLimit(int(text), used_bytes, (folder.st_dev, folder.st_ino), is_nested))
    if all(limit.is_nested for limit in limits):  # in a container, Ray ignores the host too
        limits.append(MemoryLimit(host.total, host.total - host.available))
    return tuple(sorted(limits, key=lambda limit: (limit.total_bytes, -limit.used_bytes)))


def _read_used_bytes(group: Path, usage_file: str, prefix: str, *, is_nested: bool) -> int:
    """Return a group's usage without the page cache, or 0 if that is unknown."""
    try:
        counters = dict(line.split() for line in _read(group / "memory.stat").splitlines())
        cache_bytes = int(counters[f"{prefix}active_file"]) + int(counters[f"{prefix}inactive_file"])
        if is_nested:  # Ray counts the cache of inodes, but the kernel frees it before it kills
            cache_bytes += int(counters.get("slab_reclaimable", 0))
        return max(0, int(_read(group / usage_file)) - cache_bytes)
    except KeyError, ValueError:
        return 0


def _list_groups(controller: str) -> set[Path]:
    """Return the possible folders of this process's group and its ancestors. A container's own group is the root."""
    groups = {CGROUPS, CGROUPS / controller}
    for line in _read(OWN_CGROUPS).splitlines():
        controllers, _, path = line.partition(":")[2].partition(":")
        if controllers and controller not in controllers.split(","):
            continue
        root = CGROUPS / controller if controllers else CGROUPS
        own = Path(path.lstrip("/"))
        if ".." not in own.parts:  # else the group is outside this cgroup namespace
            groups.update(root / folder for folder in (own, *own.parents))
    return groups


def _read(file: Path) -> str:
    try:
        return os.fsdecode(file.read_bytes()).strip()
    except OSError, ValueError:
        return ""
