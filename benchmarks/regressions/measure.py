"""The same programs under this code and under the previous release, in turn and with the same libraries."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.harness import Report, describe_range

ROOT = Path(__file__).parents[2]
RELEASE = "1050d042"
PROGRAMS = ("balance", "train", "federate", "search")
TORCHRUN = ("-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2")
TURNS = 3


def measure(*, quick: bool, part: str = "") -> Report:
    """Run every program, or the one named `part`. `quick` takes one turn."""
    if part not in ("", *PROGRAMS):
        raise SystemExit(f"--part is {part}, but must be one of {', '.join(PROGRAMS)}")
    turns = 1 if quick else TURNS
    with TemporaryDirectory(prefix="release-") as folder:
        release = Path(folder)
        _unpack_release(release)
        for source in (release, ROOT):  # neither side should compile while it is timed
            packages = ("ripieno", "cluster", "orchestrator", "protos", "trainers")
            subprocess.run([sys.executable, "-m", "compileall", "-qq", *packages], cwd=source, check=False)
        rows = [_compare(program, release, turns) for program in PROGRAMS if part in ("", program)]
    return Report("regressions", {"quick": quick, "release": RELEASE, "turns": turns}, rows)


def _unpack_release(folder: Path) -> None:
    archive = subprocess.run(["git", "archive", RELEASE], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        raise SystemExit(f"the release {RELEASE} is not in this clone; run: git fetch --unshallow")
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)


def _compare(program: str, release: Path, turns: int) -> dict[str, Any]:
    times_s: dict[Path, list[float]] = {ROOT: [], release: []}
    for turn in range(turns):
        for source in reversed(times_s) if turn % 2 else times_s:
            times_s[source].append(_time_program(program, source))
    ratios = [now / before for now, before in zip(times_s[ROOT], times_s[release], strict=True)]
    return {
        "program": program,
        **describe_range("now, s", times_s[ROOT]),
        **describe_range("release, s", times_s[release]),
        **describe_range("ratio", ratios),
    }


def _time_program(program: str, source: Path) -> float:
    environment = {name: value for name, value in os.environ.items() if name != "RAY_ADDRESS"}
    environment |= {"PYTHONPATH": str(source), "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
    with TemporaryDirectory() as folder:
        script = shutil.copy(Path(__file__).with_name("programs.py"), folder)
        command = [sys.executable, *(TORCHRUN if program == "balance" else ()), script, program]
        done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
        if done.returncode:
            raise SystemExit(f"{program} failed with the code in {source}:\n{done.stderr}")
        result = json.loads(Path(folder, "result.json").read_bytes())
    if not Path(result["package"]).is_relative_to(source):
        raise SystemExit(f"{program} imported {result['package']} instead of the code in {source}")
    return float(result["seconds"])
