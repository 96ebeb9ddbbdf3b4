"""A stand-in for Slurm's `srun`, which starts all tasks on this machine, and the variables of a batch job."""

SRUN = """
import os, signal, subprocess, sys

_, tasks, cpus, *command = sys.argv
count = int(tasks.removeprefix("--ntasks="))
tasks, stopped = [], []
signal.signal(signal.SIGTERM, lambda *_: [stopped.append(1), *(task.terminate() for task in tasks)])
for n in range(count):
    tasks.append(subprocess.Popen(command, env=os.environ | {"SLURM_PROCID": str(n)}))
if stopped:
    signal.raise_signal(signal.SIGTERM)
for task in tasks:
    task.wait()
"""


def make_job_variables(job: int, nodes: int) -> dict[str, str]:
    return {"SLURM_JOB_ID": str(job), "SLURM_JOB_NUM_NODES": str(nodes), "SLURM_CPUS_PER_TASK": "4"}
