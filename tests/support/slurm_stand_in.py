"""A stand-in for Slurm's `srun`, which starts all tasks on this machine, and the variables of a batch job.

SIGTERM makes it kill all processes of its tasks. SIGUSR2 makes it preempt them as Slurm 22.05 does without
`send_user_signal`: each gets SIGCONT and SIGTERM from the tasks' parent. It writes their commands to `preempted`,
beside itself.
"""

SRUN = """
import ctypes, os, signal, subprocess, sys
from contextlib import suppress
from pathlib import Path

def list_descendants():
    parents = {}
    for name in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError, IndexError):
            parents[int(name)] = int(Path(f"/proc/{name}/stat").read_bytes().rpartition(b")")[2].split()[1])
    found = [os.getpid()]
    for pid in found:
        found += [child for child, parent in parents.items() if parent == pid]
    return found[1:]

def send(pids, *numbers):
    for number in numbers:
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, number)

def preempt():
    pids = list_descendants()
    with open(Path(sys.argv[0]).with_name("preempted"), "wb") as file:
        for pid in pids:
            with suppress(OSError):
                file.write(Path(f"/proc/{pid}/cmdline").read_bytes().replace(bytes(1), b" ") + b"\\n")
    send(pids, signal.SIGCONT, signal.SIGTERM)

_, count, cpus, *command = sys.argv
ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)  # adopts daemons, which a job's cgroup has too
signals = {signal.SIGTERM, signal.SIGUSR2, signal.SIGCHLD}
signal.signal(signal.SIGTERM, signal.SIG_DFL)
signal.pthread_sigmask(signal.SIG_BLOCK, signals)
tasks = [{"SLURM_PROCID": str(n)} for n in range(int(count.removeprefix("--ntasks=")))]
for task in tasks[1:]:  # or the nodes would share a fork server
    task["TMPDIR"] = f"/tmp/ripieno-{os.environ['SLURM_JOB_ID']}/{task['SLURM_PROCID']}"
    os.makedirs(task["TMPDIR"], exist_ok=True)
for task in tasks:
    os.posix_spawnp(command[0], command, os.environ | task, setsigmask=())
is_ending = False
with suppress(ChildProcessError):
    while True:
        received = signal.sigtimedwait(signals, 0.1)
        number = received and received.si_signo
        is_ending |= number == signal.SIGTERM
        if is_ending:
            send(list_descendants(), signal.SIGKILL)
        elif number == signal.SIGUSR2:
            preempt()
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
"""


def make_job_variables(job: int, nodes: int) -> dict[str, str]:
    return {"SLURM_JOB_ID": str(job), "SLURM_JOB_NUM_NODES": str(nodes), "SLURM_CPUS_PER_TASK": "4"}
