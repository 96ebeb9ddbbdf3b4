"""deploy/slurm.sh under real Slurm on two testbed hosts. Ray starts late on the second, and without its agents."""

import os
import secrets
import shutil
from pathlib import Path

import pytest

from benchmarks.testbed import Hosts, find_missing_requirement
from benchmarks.testbed.ray_cluster import ENVIRONMENT, ROOT
from ripieno.orchestrator.engine.core.messages import HOST, EventBatch, Joined
from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome
from tests.support.remote_worker import wait_until

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.soak,
    pytest.mark.timeout(900),
    pytest.mark.skipif(bool(find_missing_requirement()), reason=find_missing_requirement()),
    pytest.mark.skipif(
        not all(map(shutil.which, ("slurmctld", "slurmd", "sbatch", "munged"))),
        reason="needs Debian's slurmctld, slurmd, slurm-client and munge",
    ),
]

CONFIG = """
ClusterName=test SlurmctldHost=host-0 SlurmUser=root FirstJobId={job} MessageTimeout=60 MpiDefault=none
AuthType=auth/munge AuthInfo=socket={folder}/munge.sock
StateSaveLocation={folder} SlurmdSpoolDir={folder}/%n-spool
SlurmctldPidFile={folder}/ctld.pid SlurmdPidFile={folder}/%n.pid
ProctrackType=proctrack/linuxproc TaskPlugin=task/none SlurmdParameters=config_overrides
SelectType=select/cons_tres SelectTypeParameters=CR_CPU
"""
NODES = "NodeName=host-[0-1] CPUs=2\nPartitionName=all Nodes=ALL Default=YES State=UP\n"
LATE_RAY = f"""#!/bin/sh
[ "$SLURM_PROCID" = 0 ] || sleep 45
export TESTBED_ADDRESS=$(hostname --ip-address)
cd {ROOT} && exec python -m benchmarks.testbed.minimal_ray_cli "$@"
"""
SPEC = "{task: 'tests.support.digits_task:Digits', train: {workers: 3, epochs: 1}, tracking: {enabled: false}}"


def start_slurm(hosts, job):
    folder, log = hosts.folder, hosts.folder / "slurm.log"
    (folder / "slurm.conf").write_text("\n".join([*CONFIG.format(folder=folder, job=job).split(), NODES]))
    (folder / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")
    (folder / "munge.key").touch(0o600)
    (folder / "munge.key").write_bytes(secrets.token_bytes(1024))
    files = {"key-file": "key", "socket": "sock", "pid-file": "pid", "seed-file": "seed"}
    hosts[0].start(["munged", "-F", "-f", *(f"--{name}={folder}/munge.{end}" for name, end in files.items())], log=log)
    wait_until((folder / "munge.sock").exists)
    for host in hosts:
        host.environment["SLURM_CONF"] = str(folder / "slurm.conf")
        (folder / f"{host.name}-spool").mkdir()
        host.start(["slurmd", "-D"], log=log)
    hosts[0].start(["slurmctld", "-D"], log=log)


def test_a_job_waits_for_a_late_node_and_trains_on_both():
    with Hosts(2) as hosts:
        folder, job = hosts.folder / "project", 1_000_000 + os.getpid()
        (folder / "bin").mkdir(parents=True)
        (folder / "bin" / "ray").write_text(LATE_RAY)
        (folder / "bin" / "ray").chmod(0o755)
        (folder / "train.yaml").write_text(SPEC)
        start_slurm(hosts, job)
        environment = ENVIRONMENT | {
            "PATH": f"{folder}/bin:{hosts[0].environment['PATH']}",
            "PYTHONPATH": f"{ROOT}/benchmarks/testbed/startup:{ROOT}",
            "TESTBED_ADDRESS": hosts[0].address,
        }
        sbatch = ["sbatch", "--wait", "--nodes=2", "--cpus-per-task=2", "--time=20", f"--output={folder}/job.log"]
        words = [*sbatch, ROOT / "deploy" / "slurm.sh", "train.yaml", "--name", "first", "--resume"]
        status = hosts[0].start(words, log=folder / "sbatch.log", cwd=folder, environment=environment).wait()
        assert status == 0, [log.read_text()[-3000:] for log in (*folder.glob("*.log"), hosts.folder / "slurm.log")]

        assert load_outcome(folder / "runs" / "first").outcome == "done"
        records = JournalReader(folder / "runs" / "first" / "journal", "first").records()
        events = [event for record in records if isinstance(record, EventBatch) for event in record.events]
        assert {event.labels[HOST] for event in events if isinstance(event, Joined)} == {"host-0", "host-1"}
        assert not Path(f"/tmp/ripieno-{job}").exists()
        wait_until(lambda: not [each for host in hosts for each in host.list_processes() if each.name() == "raylet"])
