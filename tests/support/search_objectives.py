"""Objective functions for searches, healthy and faulty. Those that log their calls write to `calls` in the cwd."""

import ctypes
import json
import math
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import ripieno


def note(**entry):
    with Path("calls").open("a") as file:
        file.write(json.dumps({"trial": ripieno.get_trial().number, **entry}) + "\n")


def read_notes(folder):
    file = folder / "calls"
    return [json.loads(line) for line in file.read_text().splitlines()] if file.exists() else []


def compute_loss(config, step):
    """Curves that cross, so that early comparisons can be wrong."""
    return (config["x"] - 0.3) ** 2 + config["y"] / step


def iterative(config):
    for step in range(1, 10):
        ripieno.report({"loss": compute_loss(config, step), "size": config["y"]})


def generator(config):
    for step in range(1, 10):
        yield {"step": 10 * step, "loss": compute_loss(config, step)}


def plain(config):
    return {"loss": compute_loss(config, 1), "size": -config["y"]}


def bare(config):
    return config["x"]


def silent(config):
    pass


def faulty(config):
    fault = config["fault"]
    ripieno.report({"loss": 5.0})
    if fault == "raise":
        raise ValueError("bad \x1b[31m value")
    if fault == "exit":
        sys.exit(3)
    if fault == "os._exit":
        os._exit(4)
    if fault == "segfault":
        ctypes.string_at(0)
    if fault == "hang":
        signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
        note(pid=subprocess.Popen(["sleep", "600"], start_new_session=True).pid)
        while True:
            print("output without end " * 10)
    return {"loss": {"nan": float("nan"), "text": "0.5"}.get(fault, 1.0)}


def shared(config):
    note(event="start", gpus=os.environ["CUDA_VISIBLE_DEVICES"], threads=os.environ["OMP_NUM_THREADS"])
    while config["cpus"] == 1 and len([entry for entry in read_notes(Path()) if entry.get("threads") == "1"]) < 2:
        time.sleep(0.01)  # ends only if two small trials run at once
    note(event="end")
    return {"loss": config["cpus"]}


def held(config):
    """Trials from number 6 on wait while the file `hold` exists."""
    note(pid=os.getpid())
    ripieno.log_metrics({"x": config["x"]})
    while ripieno.get_trial().number >= 6 and Path("hold").exists():
        time.sleep(0.02)
    iterative(config)


def descending(config):
    """Gradient descent on x², which saves each step and the rates that led to it."""
    checkpoint = ripieno.get_checkpoint()
    rates = json.loads((checkpoint / "state/rates").read_text()) if checkpoint else []
    while len(rates) < 9:
        rates.append(config["x"])
        note(step=len(rates))
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "state").mkdir()
            Path(folder, "state/rates").write_text(json.dumps(rates))
            ripieno.report({"loss": descend(rates)}, checkpoint=folder)


def descending_in_order(config):
    """`descending` for four members of `pbt`. Trial 1 is judged when the others have scores, and before they end."""
    number = ripieno.get_trial().number
    if checkpoint := ripieno.get_checkpoint():
        Path(f"continued-{number}").touch()
        awaited = [1] if len(json.loads((checkpoint / "state/rates").read_text())) > 2 else []
    else:
        awaited = [0, 2, 3] if number == 1 else []
    while not all(Path(f"continued-{other}").exists() for other in awaited):
        time.sleep(0.01)
    descending(config)


def descend(rates):
    return math.prod(1 - rate / 2 for rate in rates)


def forgetful(config):
    for step in range(1, 10):
        with tempfile.TemporaryDirectory() as folder:
            ripieno.report({"loss": 1 / step}, checkpoint=folder)


def fragile(config):
    if config["x"] < config["y"]:
        raise ValueError("common" if ripieno.get_trial().number % 5 else "rare")
    return config["x"]


def quitting(config):
    for step in range(1, 101):
        yield 1 / step if config["x"] else 9.0
        if not config["x"]:
            return


def counted(config):
    note()
    return compute_loss(config, 1)
