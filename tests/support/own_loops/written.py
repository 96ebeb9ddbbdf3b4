"""Runs a script's text as the main module of its ranks, with stops at chosen steps, until it ends."""

import json
import os
import runpy
import signal
import sys
from pathlib import Path
from textwrap import dedent, indent
from typing import NamedTuple

from tests.support.autosave_node import open_channel, request_stop, supervise
from tests.support.forked_command import Command
from tests.support.ports import free_port

STEPS = 20
"""Those of `write_script`, five in each epoch."""

TEMPLATE = """\
import collections, functools, itertools, os, random, shutil, time, types
from pathlib import Path
import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset
from ripieno.distributed import *
from tests.support.own_loops.written import count_step, report
{top}
{start}
torch.manual_seed(0)
inputs = torch.randn(10 * dist.get_world_size(), 3)
data = TensorDataset(inputs, inputs[:, :1] * inputs[:, 1:2] + inputs[:, 2:])
loader = DataLoader(data, 2, sampler=DistributedSampler(data))
net = nn.Sequential(nn.Linear(3, 4), nn.Dropout(0.0), nn.Linear(4, 1))
optimizer = torch.optim.SGD(net.parameters(), 0.02, momentum=0.9)
model = {wrapped}
{body}
dist.barrier()
dist.destroy_process_group()
"""
BODY = """\
{setup}
run = register_state(model, optimizer{registered})
{before}
for {epoch} in {epochs}(4):
    loader.sampler.set_epoch({epoch})
{first}
    for {steps}:
        for features, targets in step:
            (({loss}) * step.weight).backward()
{update}
{each}
        count_step()
{last}
{after}
report(net[0].weight[0, 0].item(), {result})
"""
PARTS = {
    **dict.fromkeys(("top", "setup", "registered", "before", "first", "each", "last", "after", "result"), ""),
    "epoch": "epoch",
    "steps": "step in balance(loader, model)",
    "loss": "(model(features) - targets).square().mean()",
    "update": "optimizer.step(); optimizer.zero_grad()",
}
DEPTHS = {"first": 1, "last": 1, "update": 2, "each": 2}


class Outcome(NamedTuple):
    """What a run has reported, the steps that all its starts have taken, and their output."""

    result: list
    steps: int
    output: str


def write_script(*, is_declared, has_backups=False, is_in_function=False, **changes):
    """Return a script with a loop over four epochs. `changes` replaces the `PARTS` of `BODY`."""
    parts = {name: dedent(text).strip("\n") for name, text in (PARTS | changes).items()}
    parts |= {name: indent(parts[name], "    " * depth) for name, depth in DEPTHS.items()}
    body = BODY.format(epochs="run.epochs" if is_declared else "range", **parts)
    return TEMPLATE.format(
        top=parts["top"],
        start="init_process_group()" if has_backups else "dist.init_process_group('gloo')",
        wrapped="BackupWorkers(net, quorum='full')" if has_backups else "nn.parallel.DistributedDataParallel(net)",
        body=f"def main():\n{indent(body, '    ')}\nmain()" if is_in_function else body,
    )


def run_script(folder, text, stops=(), ranks=1, between=lambda folder: None, files=None, *, saves=True, kills=()):
    """Start a script again after each stop or kill, and whenever it asks for that.

    `stops` and `kills` count the steps of all starts. A start that is to be killed saves before every step.
    """
    work = folder / "work"
    work.mkdir(parents=True)
    for name, content in {"train.py": text, **(files or {})}.items():
        (work / name).parent.mkdir(exist_ok=True)
        (work / name).write_text(dedent(content))
    output = folder / "output"
    for _ in range(len(stops) + len(kills) + 2):
        done = (folder / "steps").stat().st_size if (folder / "steps").exists() else 0
        is_killed = min((step for step in (*stops, *kills) if step > done), default=0) in kills
        channel = open_channel(folder, 1e-9 if is_killed else None)
        variables = {"WORLD_SIZE": str(ranks), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
        variables |= {"GLOO_SOCKET_IFNAME": "lo", "STOPS": json.dumps(stops), "RECORDS": str(folder)}
        variables |= {"KILLS": json.dumps(kills)}
        variables |= channel.make_variables() if saves else {}
        commands = (
            Command(f"{__name__}:run", "train.py", output=output, folder=work, environment=variables | {"RANK": rank})
            for rank in map(str, range(ranks))
        )
        codes = supervise(commands, channel)
        if not any(codes):
            result = json.loads((folder / "result").read_text())
            return Outcome(result, (folder / "steps").stat().st_size, output.read_text())
        has_ended = {*codes} <= {-signal.SIGTERM, 128 + signal.SIGTERM} or (is_killed and codes[0] == -signal.SIGKILL)
        assert channel.needs_restart or has_ended, f"{output.read_text()}\n{text}"
        between(work)
    raise AssertionError(f"the script starts again and again:\n{output.read_text()}")


def run(file):
    sys.path.insert(0, str(Path.cwd()))
    sys.argv = [file]
    runpy.run_path(str(Path(file).absolute()), run_name="__main__")


def count_step():
    if os.environ["RANK"] == "0":
        with Path(os.environ["RECORDS"], "steps").open("a") as file:
            file.write(".")
            if file.tell() in json.loads(os.environ["STOPS"]):
                request_stop()
            if file.tell() in json.loads(os.environ.get("KILLS", "[]")):
                file.flush()
                os.kill(os.getpid(), signal.SIGKILL)


def report(*values):
    if os.environ["RANK"] == "0":
        Path(os.environ["RECORDS"], "result").write_text(json.dumps(values))
