"""The environment of a job's Ray. It has the run's variables, and none of the cluster that the run itself is on."""

from __future__ import annotations

import os
import re
import shlex
import sys
from collections.abc import Mapping
from ipaddress import ip_address
from pathlib import Path

from ripieno.cluster.runtime_environment import CLUSTER_VARIABLE, NODE_ID_VARIABLE, PRIVATE_RAY_ENV
from ripieno.orchestrator.scripts.launch.environment import ENGINE_FILE, PROCESS_TOKEN
from ripieno.orchestrator.scripts.launch.ray_job_settings import HeadAccess, RayNode

KEPT = re.compile(
    r"RAY_(USE_TLS|TLS_\w+|health_check_\w+|\w+_register_timeout_\w+|worker_niceness|enable_worker_prestart"
    r"|prestart_worker_first_driver|enable_metrics_collection)"
)
"""The settings of the outer cluster that suit a job's cluster too. Any other may name that cluster or its node."""

REMOVED = re.compile(
    rf"RAY_.*|KUBERAY_.*|PET_.*|MASTER_PORT|OMP_NUM_THREADS|{CLUSTER_VARIABLE}|{NODE_ID_VARIABLE}|{PRIVATE_RAY_ENV}"
    rf"|{ENGINE_FILE}|{PROCESS_TOKEN}"
)
OF_THE_RUN = re.compile(r"MLFLOW_\w+|RIPIENO_(RUN|SEED|CHECKPOINT_DIR|CHECKPOINT_URI|MLFLOW_RUN|PARENT\w*)")
"""The variables that added nodes take from the head, since their own run is not the job's."""

MLFLOW_CHOICES = re.compile(r"MLFLOW_(TRACKING_URI|RUN_ID|EXPERIMENT_(NAME|ID))")
STOP_MARGIN_S = 5
"""The part of the grace period that is left for the job's last lines, and for removing its cluster."""

RAY_WRAPPER = """#!/bin/sh
case "$1" in start | stop)
    echo "warning: 'ray $1' is skipped, because this job already has a Ray cluster of its own" >&2
    exit 0
esac
exec {python} -m ray.scripts.scripts "$@"
"""
"""Comes first on the job's PATH. The real `ray stop` ends every Ray of the account, also those of other runs."""


def is_loopback(node: RayNode) -> bool:
    return ip_address(node.address).is_loopback


def build_environment(node: RayNode, head: HeadAccess, folder: Path) -> dict[str, str]:
    """Return the environment of a node's Ray, and write the files that it names into `folder`."""
    inherited = {
        name: value
        for name, value in os.environ.items()
        if name in node.job.own_variables or KEPT.fullmatch(name) or not REMOVED.fullmatch(name)
    }
    variables = {**inherited, **head.variables}
    if any(map(MLFLOW_CHOICES.fullmatch, node.job.options["runtime_env"].get("env_vars") or ())):
        variables = {name: value for name, value in variables.items() if not MLFLOW_CHOICES.fullmatch(name)}
    variables.setdefault("RAY_DASHBOARD_SUBPROCESS_MODULE_WAIT_READY_TIMEOUT", "300")  # 30 s fail on a busy node
    variables.setdefault("RAY_JOB_STOP_WAIT_TIME_S", str(max(1, int(node.grace_s - STOP_MARGIN_S))))
    variables |= {
        "PATH": f"{_write_ray_wrapper(folder)}{os.pathsep}{variables['PATH']}",
        "RAY_AUTH_MODE": "token",
        "RAY_AUTH_TOKEN": head.token,
        "RAY_TMPDIR": str(folder),
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0" if is_loopback(node) else "1",
        "RAY_memory_monitor_refresh_ms": "0",  # it would count the whole host; the node's memory guard decides
        "RAY_enable_autoscaler_v2": "1",  # so that the head keeps the demand where `read_load` finds it
    }
    if node.job.options["grows"]:
        variables["RAY_NODE_TYPE_NAME"] = "ripieno"  # tells programs that the cluster has an autoscaler
    return variables


def select_run_variables() -> Mapping[str, str]:
    return {name: value for name, value in os.environ.items() if OF_THE_RUN.fullmatch(name)}


def _write_ray_wrapper(folder: Path) -> Path:
    programs = folder / "bin"
    programs.mkdir()
    (programs / "ray").write_text(RAY_WRAPPER.format(python=shlex.quote(sys.executable)))
    (programs / "ray").chmod(0o700)
    return programs
