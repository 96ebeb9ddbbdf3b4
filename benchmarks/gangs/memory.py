"""Peak memory of a rank against plain FSDP2 and DeepSpeed, in bytes per parameter of its shard.

Ripieno's peak covers start-up, training with the collective exchange, the export of all state and the test evaluation.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from benchmarks.gangs import memory_task
from benchmarks.gangs.launch import make_environment
from benchmarks.gangs.memory_task import PARAMETERS, PEAKS, STEPS
from benchmarks.harness import Report

BUCKETS = {"reduce_bucket_size": 500_000, "allgather_bucket_size": 500_000}  # the defaults exceed the whole model
PREFETCH = {"stage3_prefetch_bucket_size": 500_000, "stage3_max_live_parameters": 1_000_000}  # these too
STAGE_3 = {"stage": 3, "stage3_max_reuse_distance": 0, **PREFETCH, **BUCKETS}
CASES: dict[str, tuple[dict[str, Any] | None, str, bool]] = {
    "FSDP": (None, "float32", False),
    "FSDP, bfloat16, 7/8 frozen": (None, "bfloat16", True),
    "ZeRO-2": ({"stage": 2, **BUCKETS}, "float32", False),
    "ZeRO-2, offload": ({"stage": 2, "offload_optimizer": {"device": "cpu"}, **BUCKETS}, "float32", False),
    "ZeRO-3": (STAGE_3, "float32", False),
    "ZeRO-3, bfloat16, 7/8 frozen": (STAGE_3, "bfloat16", True),
}
ALSO_AT_4_RANKS = ("FSDP", "ZeRO-2, offload", "ZeRO-3")


def measure(*, quick: bool) -> Report:
    """Measure the cases. `quick` leaves out those at 4 ranks."""
    report = Report("gangs", {"quick": quick, "part": "memory", "parameters": PARAMETERS})
    for case in CASES:
        for ranks in (2, 4) if case in ALSO_AT_4_RANKS and not quick else (2,):
            report.rows.append(row := compare(case, ranks))
            print(json.dumps(row), file=sys.stderr, flush=True)
    return report


def compare(case: str, ranks: int) -> dict[str, Any]:
    zero, precision, frozen = CASES[case]
    torchrun = ["torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={ranks}"]
    plain, ours = _run([*torchrun, "-m", memory_task.__name__, json.dumps(CASES[case])], ranks), []
    for workers in (1, 2):
        train = {
            "workers": workers,
            "trainer": "fsdp" if zero is None else {"deepspeed": {"config": {"zero_optimization": zero}}},
            "exchange": "collective",
            "model": {"frozen": frozen},
            "precision": precision,
            "batch_size": 8 // workers,
            "epochs": STEPS,
            "evaluate_every": {"epochs": STEPS},
            "optimizer": {"name": "adamw", "lr": 0.001},
        }
        spec = {"task": f"{memory_task.__name__}:Deep", "train": train, "resources": {"per_worker": {"cpu": ranks}}}
        ours.append(_run(["ripieno", "run", "spec.json"], ranks, {**spec, "tracking": {"enabled": False}}))
    peaks = {"plain": plain, "one worker": ours[0], "two workers": ours[1]}
    return {"case": case, "ranks": ranks, **peaks, "ratio": max(ours) / plain}


def _run(command: list[str], ranks: int, spec: object = None) -> float:
    with tempfile.TemporaryDirectory(prefix="gangs-", ignore_cleanup_errors=True) as folder:
        (peaks := Path(folder, "peaks")).mkdir()
        Path(folder, "spec.json").write_text(json.dumps(spec))
        environment = {**make_environment(), PEAKS: str(peaks), "GLOO_SOCKET_IFNAME": "lo"}
        words = [sys.executable, "-m", *command]
        done = subprocess.run(words, env=environment, cwd=folder, check=False, capture_output=True, text=True)
        if done.returncode:
            raise RuntimeError(done.stdout[-2000:] + done.stderr[-5000:])
        return max(int(file.read_text()) for file in peaks.iterdir()) * ranks / PARAMETERS
