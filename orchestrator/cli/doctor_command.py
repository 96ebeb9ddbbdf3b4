"""`ripieno doctor`: checks of the installation, this machine and the cluster."""

from __future__ import annotations

import ctypes.util
import os
import platform
import resource
import shutil
import socket
import sys
import urllib.request
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException
from importlib.metadata import PackageNotFoundError, requires, version
from pathlib import Path
from typing import Any, NamedTuple

from packaging.requirements import Requirement

from ripieno._shared.machine_size import measure_machine
from ripieno._shared.plugins import KINDS, plugins
from ripieno.orchestrator.cli.controller_commands import LOOPBACK
from ripieno.orchestrator.cli.shared_options import RUNS
from ripieno.orchestrator.engine.storage.uris import redact_credentials
from ripieno.orchestrator.runs.client.credentials_file import Access, ControllerUnreachable, find_access_file
from ripieno.orchestrator.supported_platforms import CLIENT_ADVICE, is_linux

GIB = 1 << 30
TESTED_PYTHONS = ("3.14",)
FASHION_MNIST = Path(os.environ.get("FASHION_MNIST", "/usr/share/datasets/fashion-mnist"))
MULTI_NODE_HINT = (
    "To use several nodes, run `ray start --head` here and `ray start --address=HOST:6379` on each other node, then "
    "set RAY_ADDRESS"
)
UNCONFINED_ADVICE = (
    "A controller starts no run of a `submit` user there. Fix the cause, or set isolation.trusted_users in its policy."
)
FIRST_DRIVERS = {12: 525, 13: 580}
"""By major version of CUDA."""

MAX_RAY_TMPDIR_LENGTH = 40
"""In characters. Ray appends about 60, and a Unix socket path is limited to 107."""


class Finding(NamedTuple):
    """Result of one check. `advice` is the suggested fix, or "" if the check passed."""

    what: str
    found: str
    advice: str = ""

    @property
    def passed(self) -> bool:
        return not self.advice


def run_checks(environment: Mapping[str, str] = os.environ) -> Iterator[Finding]:
    """Yield the result of each check. Changes nothing; network checks may take seconds."""
    yield _check_python()
    yield from _check_packages()
    yield from _check_plugins()
    if not is_linux():
        yield Finding("system", f"a client only, because runs need Linux. {CLIENT_ADVICE}")
        yield _check_controller(find_access_file(RUNS))
        return
    yield _check_cores()
    yield _check_memory()
    yield _check_shared_memory()
    yield _check_disk(RUNS)
    yield _check_open_files()
    yield _check_gpus()
    yield from check_rdma()
    yield (ray := _check_ray(environment))
    yield from check_confinement(environment.get("RAY_ADDRESS", "") if ray.passed else "")
    yield _check_mlflow(environment)
    yield _check_controller(find_access_file(RUNS))
    yield _check_datasets()
    yield from _check_environment(environment)


def _check_python() -> Finding:
    found = f"{platform.python_version()}, {sys.executable}"
    known = platform.python_version().startswith(TESTED_PYTHONS)
    return Finding("python", found, "" if known else f"Use a tested version: {', '.join(TESTED_PYTHONS)}.")


def _check_packages() -> Iterator[Finding]:
    try:
        requirements = [Requirement(line) for line in requires("ripieno") or ()]
    except PackageNotFoundError:
        yield Finding("ripieno", "not installed; running from a working tree")
        return
    yield Finding("ripieno", version("ripieno"))
    right: list[str] = []
    for requirement in (line for line in requirements if line.marker is None or line.marker.evaluate({"extra": ""})):
        try:
            installed = version(requirement.name)
        except PackageNotFoundError:
            yield Finding(requirement.name, "not installed", f"Install {requirement}.")
            continue
        if requirement.specifier.contains(installed, prereleases=True):
            right.append(f"{requirement.name} {installed}")
        else:
            yield Finding(requirement.name, installed, f"Ripieno needs {requirement}.")
    yield Finding("packages", ", ".join(right))


def _check_plugins() -> Iterator[Finding]:
    """Report the installed plug-ins, and those that failed to load."""
    found = [plugin for kind in KINDS for plugin in plugins(kind)]
    if loaded := [f"{each.name} ({each.kind}, {each.package})" for each in found if not each.problem]:
        yield Finding("plug-ins", ", ".join(loaded))
    for each in found:
        if each.problem:
            yield Finding("plug-in", f"{each.name} ({each.kind}, {each.package})", f"Not loaded: {each.problem}.")


def _check_cores() -> Finding:
    cores = measure_machine().cpus
    load = os.getloadavg()[0]
    is_overloaded = load > (os.cpu_count() or cores) + 1  # the load is the whole host's, even in a container
    advice = "The machine is overloaded: runs will be slow and timings unreliable." if is_overloaded else ""
    return Finding("cores", f"{cores} available, load {load:.1f}", advice)


def _check_memory() -> Finding:
    machine = measure_machine()
    found = f"{machine.free_bytes / GIB:.1f} of {machine.memory_bytes / GIB:.1f} GiB free"
    return Finding(
        "memory", found, "Low memory: each worker needs at least 0.4 GiB." if machine.free_bytes < 2 * GIB else ""
    )


def _check_shared_memory() -> Finding:
    if not os.access("/dev/shm", os.W_OK):
        return Finding("/dev/shm", "missing or read-only", "Mount a tmpfs there; workers share weights through it.")
    space = shutil.disk_usage("/dev/shm")
    advice = (
        "Workers share weights through /dev/shm. In a container, enlarge /dev/shm with --shm-size=2g."
        if space.free < GIB // 2
        else ""
    )
    return Finding("/dev/shm", f"{space.free / GIB:.1f} of {space.total / GIB:.1f} GiB free", advice)


def _check_disk(state: Path) -> Finding:
    folder = state if state.is_dir() else Path.cwd()
    if not os.access(folder, os.W_OK):
        return Finding("disk", f"{folder} is read-only", "Set the spec's `state` key to a writable folder.")
    space = shutil.disk_usage(folder)
    advice = (
        (
            "A run stops when its disk is full. Free some space, or set the spec's `state` key to a folder on another "
            "disk."
        )
        if space.free < GIB
        else ""
    )
    return Finding("disk", f"{space.free / GIB:.0f} GiB free for {state}", advice)


def _check_open_files() -> Finding:
    limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    advice = (
        f"Ray needs a higher limit on open files. Run `ulimit -n {min(hard_limit, 65536)}` before starting Ray."
        if limit < 4096
        else ""
    )
    return Finding("open files", f"{limit:,} allowed", advice)


def _check_gpus() -> Finding:
    try:
        import torch
    except (ImportError, OSError) as error:
        return Finding("GPUs", f"unknown, because torch cannot be imported ({error})", "Install torch.")

    from ripieno.trainers.devices import find_accelerator, get_device_name

    if gpu := find_accelerator():
        names = [get_device_name(torch.device(gpu.type, index)) for index in range(torch.accelerator.device_count())]
        return Finding("GPUs", ", ".join(names))
    if too_old := check_driver(torch.version.cuda):
        return too_old
    if shutil.which("nvidia-smi"):
        return Finding(
            "GPUs", "nvidia-smi exists, but torch finds no GPU", "Install a torch build that matches the CUDA driver."
        )
    return Finding("GPUs", "none on this machine")


def check_driver(cuda: str | None) -> Finding | None:
    """Report NVIDIA's driver if it is too old for a build of PyTorch for this version of CUDA."""
    from ripieno.cluster import host_usage

    if not cuda or (nvml := host_usage.load_nvml()) is None:
        return None
    try:
        driver, supported = nvml.nvmlSystemGetDriverVersion(), nvml.nvmlSystemGetCudaDriverVersion() // 1000
    except nvml.NVMLError:
        return None
    if supported >= (needed := int(cuda.partition(".")[0])):
        return None
    newer = f"driver {FIRST_DRIVERS[needed]} or later" if needed in FIRST_DRIVERS else f"a driver for CUDA {needed}"
    return Finding(
        "GPUs",
        f"NVIDIA's driver {driver} is too old for this PyTorch, which is built for CUDA {cuda}",
        f"Install {newer}, or a PyTorch build for CUDA {supported}.",
    )


def check_rdma(adapters: Path = Path("/sys/class/infiniband")) -> Iterator[Finding]:
    """Report whether NCCL can use this machine's InfiniBand or RoCE adapters, if it has any."""
    if not (names := ", ".join(sorted(path.name for path in adapters.glob("*")))):
        return
    advice = ""
    if not ctypes.util.find_library("ibverbs"):
        advice = "NCCL will use TCP instead. Install libibverbs1 and ibverbs-providers."
    elif 0 <= resource.getrlimit(resource.RLIMIT_MEMLOCK)[0] < GIB:
        advice = "NCCL needs more locked memory. Run `ulimit -l unlimited` before starting Ray."
    yield Finding("RDMA", names, advice)


def _check_ray(environment: Mapping[str, str]) -> Finding:
    address = environment.get("RAY_ADDRESS", "")
    if not address:
        return Finding("Ray", f"RAY_ADDRESS is not set: workers start on this machine. {MULTI_NODE_HINT}")
    if address.startswith(("http://", "https://", "ray://")):
        advice = "Set RAY_ADDRESS to the head node's HOST:6379, or submit a job: `ray job submit -- ripieno run SPEC`."
        return Finding("Ray", address, advice)
    host, _, port = address.rpartition(":")
    if port.isdigit():
        try:
            socket.create_connection((host, int(port)), timeout=3).close()
        except OSError as error:
            return Finding(
                "Ray", f"cannot reach {address} ({error.strerror or error})", "Check the cluster with `ray status`."
            )
    return _check_cluster(address)


def _check_cluster(address: str) -> Finding:
    import ray

    try:
        ray.init(address, log_to_driver=False, logging_level="ERROR")
    except Exception as error:  # Ray raises many exception types
        return Finding("Ray", f"{address}: {error}", "Run `ray status` on a cluster node for details.")
    try:
        nodes = [node for node in ray.nodes() if node["Alive"]]
        available = ray.cluster_resources()
    finally:
        ray.shutdown()
    return Finding(
        "Ray", f"{address}: {len(nodes)} nodes, {available.get('CPU', 0):g} CPU, {available.get('GPU', 0):g} GPU"
    )


def check_confinement(address: str) -> Iterator[Finding]:
    """Try each layer on this machine, or on each node of a cluster. Only a team's controller needs them."""
    from ripieno.cluster.confinement.self_test import NONE, describe_layers

    hosts = _describe_nodes_layers(address) if address else {describe_layers(): ["this machine"]}
    for found, names in hosts.items():
        where = ", ".join(sorted(names)[:3]) + (f" and {len(names) - 3} more" if len(names) > 3 else "")
        is_needed = found.startswith(NONE) and (address or find_access_file(RUNS).exists())
        yield Finding("confinement", f"{where}: {found}", UNCONFINED_ADVICE if is_needed else "")


def _describe_nodes_layers(address: str) -> dict[str, list[str]]:
    """Return each result with the hosts that have it."""
    import ray

    from ripieno.cluster.confinement.self_test import NONE, describe_layers
    from ripieno.cluster.launchers.node_check import START_S, call_on_node
    from ripieno.cluster.launchers.ray_authentication import is_open_to_all

    def describe(node: Mapping[str, Any]) -> str:
        try:
            return str(call_on_node(describe_layers, node["NodeID"], 0, START_S))
        except (OSError, ray.exceptions.RayError) as error:
            return f"{NONE}it could not be tried ({str(error).strip().splitlines()[-1]})"

    with ray.init(address, log_to_driver=False, logging_level="ERROR"), ThreadPoolExecutor(16) as threads:
        if is_open_to_all(ray.get_runtime_context().gcs_address):
            return {f"{NONE}Ray takes work without a token (see RAY_AUTH_MODE)": ["the cluster"]}
        nodes = [node for node in ray.nodes() if node["Alive"]]
        hosts: dict[str, list[str]] = {}
        for node, found in zip(nodes, threads.map(describe, nodes), strict=True):
            hosts.setdefault(found, []).append(node["NodeManagerHostname"])
        return hosts


def _check_mlflow(environment: Mapping[str, str]) -> Finding:
    uri = environment.get("MLFLOW_TRACKING_URI", "")
    if not uri:
        return Finding(
            "MLflow",
            "runs are logged to a SQLite database next to the folder of runs, unless the spec sets tracking.uri",
        )
    advice = (
        ""
        if _is_reachable(uri)
        else "The MLflow server is unreachable. Runs still work; upload their metrics later with `ripieno track sync`."
    )
    return Finding(
        "MLflow",
        f"{redact_credentials(uri)}; a spec needs it as tracking.uri. `ripieno run --check` shows where a run logs",
        advice,
    )


def _is_reachable(uri: str) -> bool:
    if not uri.startswith(("http://", "https://")):
        return True
    try:
        with urllib.request.urlopen(f"{redact_credentials(uri).rstrip('/')}/health", timeout=3) as answer:
            return bool(answer.status == 200)
    except OSError, ValueError, HTTPException:
        return False


def _check_controller(file: Path) -> Finding:
    """Report who can submit to the controller."""
    from ripieno.orchestrator.runs.client.controller_client import Client
    from ripieno.orchestrator.runs.client.errors import Refused

    if not file.exists():
        return Finding("controller", "none")
    try:
        Client(access=file).runs()
        address = Access.read(file).address
    except (ControllerUnreachable, Refused) as error:
        return Finding(
            "controller",
            f"the access file {file} exists, but the controller that it points to cannot be used",
            str(error),
        )
    if file.stat().st_mode & 0o077:
        return Finding("controller", f"{address}; other users can read {file}", f"Run `chmod 600 {file}`.")
    clients = "local processes" if address.startswith(LOOPBACK) else "any host"
    return Finding("controller", f"{address}, open to {clients} with an access file")


def _check_datasets() -> Finding:
    if any(FASHION_MNIST.glob("*-ubyte*")):
        return Finding("data sets", f"digits and MNIST-1D (built in), Fashion-MNIST in {FASHION_MNIST}")
    return Finding("data sets", "digits and MNIST-1D (built in); for Fashion-MNIST, apt install dataset-fashion-mnist")


def _check_environment(environment: Mapping[str, str]) -> Iterator[Finding]:
    """Report environment settings that are known to break runs."""
    proxy = next((name for name in ("grpc_proxy", "https_proxy", "http_proxy") if environment.get(name)), "")
    if proxy and "localhost" not in environment.get("no_proxy", environment.get("NO_PROXY", "")):
        yield Finding(
            proxy,
            "an HTTP proxy is set, so connections to workers would go through the proxy",
            "Add localhost,127.0.0.1 and your nodes to no_proxy.",
        )
    if "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER" in environment:
        yield Finding(
            "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER",
            "set",
            "Unset this environment variable, because it can keep other nodes from joining the Ray cluster.",
        )
    if len(folder := environment.get("RAY_TMPDIR", "")) > MAX_RAY_TMPDIR_LENGTH:
        yield Finding(
            "RAY_TMPDIR",
            folder,
            f"This folder's path is too long for Ray's sockets. Use at most {MAX_RAY_TMPDIR_LENGTH} characters.",
        )
    try:
        socket.gethostbyname(socket.gethostname())
    except OSError:
        yield Finding(
            "host name",
            socket.gethostname(),
            "This machine's host name does not resolve. Add the name to /etc/hosts so that nodes can connect.",
        )
