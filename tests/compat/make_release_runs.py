"""Make the stored runs of a release. `record_release.py` starts this with that release, and nothing newer, on the path.

Most runs use the release's virtual workers, of which one is slow; those named `ray-*` and the queue use real ones.
A name that ends in `-stopped` was stopped cleanly. One in `-killed` was resumed after that and then copied in the
middle of a round, or killed if its workers are real, so that its journal goes on beyond its last snapshot.
Flower's runs, Tune's experiments, the runs of `compat_pickles.py` and `compat_autosave.py`, the site and the two queues
have state folders of their own.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import chdir, contextmanager
from pathlib import Path
from typing import Any

from ripieno import Client
from ripieno.orchestrator.engine.worker_pools.simulated_pool import Faults
from ripieno.orchestrator.runs.lifecycle import multi_stage_run, run_lifecycle
from ripieno.orchestrator.runs.preflight import check
from tests.support.digits_runs import make_virtual_opener
from tests.support.ports import free_port

RUNS, KILLED = Path("runs"), Path("killed")
RIPIENO = (sys.executable, "-m", "ripieno")
GPU_NODE = json.dumps({"CPU": 8, "GPU": 4})

TRAIN = {"workers": 4, "batch_size": 10, "epochs": 4}
LOCAL = {**TRAIN, "local_steps": 3, "epochs": 6}
FEDERATE = {"workers": 4, "clients": 5, "rounds": 4, "local": {"batch_size": 16}, "proxy": {"samples": 30}}
SPACE = {"optimizer.lr": {"choice": [0.02, 0.05, 0.1, 0.2]}, "model.width": {"choice": [4, 8]}}
SEARCH = {"workers": 4, "space": SPACE, "trials": 6, "epochs": 3, "keep": 3}
TUNE = {**SEARCH, "space": {"optimizer.lr": SPACE["optimizer.lr"]}, "method": "random", "trials": 3}
AUTOHAS = {"autohas": {"updates": 4, "candidates": 4, "steps": 2, "validation_samples": 30}}
MERGE = {"workers": 4, "parents": {"count": 3}, "method": ["uniform", "greedy_soup", "ties"]}
TPE = {"workers": 2, "method": {"tpe": {"startup": 3}}, "trials": 16}
COMPRESSION = [{"round": {"step": [0.1, 0.25, 0.5]}, "entropy": {}}, {"prune": {"density": [0.5, 0.8]}}]

INTERRUPTED: dict[str, dict[str, Any]] = {
    "train": {"train": {**TRAIN, "optimizer": {"name": "adamw", "lr": 0.02}, "clip_norm": 1.0}},
    "local-steps": {"train": LOCAL},
    "federate": {"federate": FEDERATE},
    "fedbuff": {"federate": {**FEDERATE, "aggregation": {"fedbuff": {"buffer": 3}}, "rounds": 6}},
    "search": {"search": SEARCH},
    "autohas": {"search": {"workers": 4, "space": SPACE, "method": AUTOHAS}},
    "merge": {"merge": MERGE},
    "overlap": {"train": {**LOCAL, "overlap": True}},
    "frozen": {"train": {**TRAIN, "frozen": ["0.*"], "start": "run:full"}},
    "together": {"federate": {**FEDERATE, "aggregation": "fedavg", "clients": 12, "together": 3}},
    "all-reduce": {"train": {**TRAIN, "exchange": "collective", "optimizer": {"name": "adamw", "lr": 0.02}}},
    "tpe": {"search": {**TPE, "space": {**SPACE, "optimizer.lr": {"log": [0.01, 0.3]}}, "epochs": 1, "keep": 1}},
    "supernet": {"search": {"workers": 2, "space": SPACE, "method": "autohas", "epochs": 3}},
    "compress": {"compress": {"workers": 2, "start": "run:wide", "max_loss": 0.2, "method": COMPRESSION}},
    "predict": {"predict": {"workers": 2, "start": "run:full", "split": "train", "part_size": 20}},
}
FINISHED: dict[str, dict[str, Any]] = {
    **{name: {"train": {**TRAIN, "quorum": name}} for name in ("full", "dbw", "rate", "adasync")},
    "static": {
        "train": {**TRAIN, "quorum": {"static": {"k": 2}}, "late": "interrupt", "micro_batch_size": 5, "average": "ema"}
    },
    "faults": {"train": {**TRAIN, "workers": {"min": 2, "max": 4}, "checkpoints": {"every": {"epochs": 2}}}},
    "scaffold": {
        "federate": {
            **FEDERATE,
            "aggregation": "scaffold",
            "local": {"batch_size": 16, "optimizer": {"name": "sgd", "lr": 0.1}},
        }
    },
    "pbt": {"search": {**TUNE, "method": "pbt", "trials": 4}},
    "bell": {"train": {**LOCAL, "quorum": "bell"}},
    "int8": {"train": {**TRAIN, "compression": "int8"}},
    "wide": {"train": {**TRAIN, "quorum": "full", "model": {"width": 256}}},  # large enough to compress
    "fedavg": {"federate": {**FEDERATE, "aggregation": "fedavg"}},
}
CHAIN = {"train": TRAIN, "then": [{"search": TUNE}, {"merge": {"workers": 2}}, {"federate": FEDERATE}]}
LEASED = {**TRAIN, "workers": 3, "epochs": 16, "exchange": "collective", "optimizer": {"name": "adamw", "lr": 0.02}}
ON_RAY: dict[str, dict[str, Any]] = {
    "ray-leased": {"train": {**LEASED, "quorum": "dynamic", "checkpoints": {"every": {"epochs": 4}}}},
    "ray-fixed-batch": {"train": {**LEASED, "workers": 2, "gradients_per_round": 4}},
    "ray-sharded": {"train": {**LEASED, "workers": 2, "trainer": "fsdp"}, "resources": {"per_worker": {"cpu": 2}}},
}
"""Runs on real workers, which virtual ones would make without leases. Each is also stored stopped and killed."""

PRIVATE = {"batch_size": 24, "privacy": {"noise_multiplier": 2.0, "delta": 1e-5, "epsilon": 1.56}}
"""A site's training. A round has ten steps, and the budget lasts for three rounds."""

COUNT = """
n=$(cat count.txt 2>/dev/null || echo 0)
echo $((n + 1)) >count.txt
test "$n" -gt 0 || sleep 600
echo "starts: $((n + 1))"
"""
"""A submitted script that keeps its state in its working directory, and does not end at its first start."""

FLOWER_PROJECT = """
[project]
name = "means"

[tool.flwr.app.components]
serverapp = "compat_flower:server"
clientapp = "compat_flower:app"
"""

MOVED_CLOCK = """
import os, runpy, time, types
from ripieno.orchestrator.controller import engine_processes, grpc_service, main_loop, submission_service

clock = types.SimpleNamespace(**vars(time))
clock.time = lambda: time.time() + 60 * os.path.getsize("minutes")
for module in (engine_processes, grpc_service, main_loop, submission_service):
    module.time = clock
runpy.run_module("ripieno", run_name="__main__")
"""
"""`ripieno` with a controller whose clock is one minute ahead for each byte of the file `minutes`."""


def complete(sections: dict[str, Any], *, tracked: bool = False) -> dict[str, Any]:
    shared = {"task": "compat_task:Tiny", "resources": {"per_worker": {"cpu": 0.25}}, "tracking": {"enabled": tracked}}
    return shared | sections


class Counter:
    """Counts journal entries; at `stop_at` it asks the run to stop, and at `copy_at` it copies the run's folder."""

    def __init__(self, stop_at: int = 0, copy_at: int = 0, run: str = "") -> None:
        self.wakes, self.stop_at, self.copy_at, self.run = 0, stop_at, copy_at, run

    def __call__(self) -> bool:
        return 0 < self.stop_at <= self.wakes

    def notify(self, callback: Callable[[], None]) -> None:
        pass

    def observe(self, wake: object, actions: object) -> None:
        self.wakes += 1
        if self.wakes == self.copy_at:
            shutil.copytree(RUNS / self.run, KILLED / self.run)


def run_virtually() -> None:
    faults = Faults(crash=0.05, aggregator_crash=0.1, duplicate=0.05)

    def start(spec: Any, name: str, counter: Counter, parent: str = "") -> Any:
        pool = make_virtual_opener(faults if name == "faults" else None)
        return run_lifecycle.start(spec, open_pool=pool, name=name, observers=[counter], stop=counter, parent=parent)

    for name, sections in (FINISHED | INTERRUPTED).items():
        spec, whole = check(complete(sections)), Counter()
        assert start(spec, name, whole).outcome == "done", name
        if name in INTERRUPTED:
            assert start(spec, f"{name}-stopped", Counter(whole.wakes // 2)).outcome == "interrupted", name
            killed = Counter(copy_at=max(2, whole.wakes // 5), run=f"{name}-killed")
            start(spec, killed.run, Counter(whole.wakes // 2))
            run_lifecycle.resume(RUNS / killed.run, open_pool=make_virtual_opener(), observers=[killed])
            shutil.rmtree(RUNS / killed.run)
            (KILLED / killed.run).rename(RUNS / killed.run)

    def do_stage(spec: Any, run: str, parent: str) -> Any:
        return start(spec, run, Counter(8 if run == "chain-stopped.2-search" else 0), parent)

    for name in ("chain", "chain-stopped"):
        multi_stage_run.run_chain(check(complete(CHAIN)), do=do_stage, name=name)


def ripieno(*words: str) -> None:
    subprocess.run([*RIPIENO, *words], check=True, stdout=subprocess.DEVNULL)


def write_spec(name: str, sections: dict[str, Any], *, tracked: bool = False) -> str:
    Path(f"{name}.json").write_text(json.dumps(complete(sections, tracked=tracked)))
    return f"{name}.json"


def wait_until(condition: Callable[[], object], process: subprocess.Popen[bytes]) -> None:
    while not condition():
        assert process.poll() is None
        time.sleep(0.2)


def interrupt(number: signal.Signals, *command: str) -> None:
    """Run a command until it creates the file `reached`, as `compat_task.Paced` does, and send it a signal."""
    Path("pace").touch()
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as engine:
        wait_until(Path("reached").exists, engine)
        engine.send_signal(number)
    Path("pace").unlink()
    time.sleep(3)  # the workers of a killed engine take a moment to notice
    Path("reached").unlink()


def run_and_interrupt(name: str, *words: str) -> None:
    """Store a finished, a stopped and a killed run. `words` follow `ripieno run --name NAME`."""
    ripieno("run", "--name", name, *words)
    for run in (f"{name}-stopped", f"{name}-killed"):
        interrupt(signal.SIGTERM, *RIPIENO, "run", "--name", run, *words)
    interrupt(signal.SIGKILL, *RIPIENO, "resume", f"{name}-killed")


def run_on_ray() -> None:
    spec = write_spec("ray-train", {"train": TRAIN, "inject": {"slow": {"worker": 3, "factor": 5}}}, tracked=True)
    ripieno("run", spec, "--name", "ray-train")
    ripieno("run", write_spec("ray-federate", {"federate": FEDERATE}), "--name", "ray-federate")
    ripieno("run", write_spec("ray-all-reduce", INTERRUPTED["all-reduce"]), "--name", "ray-all-reduce")
    search = {**TPE, "objective": "compat_task:bowl", "metric": "loss", "space": {"x": {"log": [0.1, 10]}}}
    Path("function.json").write_text(json.dumps({"search": search, "tracking": {"enabled": False}}))
    ripieno("run", "function.json", "--name", "ray-function")
    ripieno("run", "--name", "ray-command", "--set", "tracking.enabled=false", "--", "echo", "hello")
    for name, sections in ON_RAY.items():
        run_and_interrupt(name, write_spec(name, {"task": "compat_task:Paced", **sections}))


def run_scripts() -> None:
    options = ["--nproc-per-node", "2", "--set", "tracking.enabled=false"]
    run_and_interrupt("ray-script", *options, "--", "python", "compat_script.py", "{checkpoint_dir}")
    run_and_interrupt("ray-balance", *options, "--", "python", "compat_balance.py", "{checkpoint_dir}")


def run_autosaved_script() -> None:
    options = ["--nproc-per-node", "2", "--set", "tracking.enabled=false", "--set", "state=autosave"]
    words = [*options, "--", "python", "compat_autosave.py", "{checkpoint_dir}"]
    ripieno("run", "--name", "script", *words)
    interrupt(signal.SIGTERM, *RIPIENO, "run", "--name", "script-stopped", *words)
    assert list(Path("autosave/script-stopped/autosave").glob("*/manifest.json"))


def run_tune() -> None:
    command = [sys.executable, "-c", "import sys, compat_tune; compat_tune.fit(sys.argv[1])"]
    subprocess.run([*command, "grid"], check=True)
    interrupt(signal.SIGKILL, *command, "grid-killed")


def pause_tune() -> None:
    command = [sys.executable, "-c", "import sys, compat_tune_state; compat_tune_state.fit(sys.argv[1])"]
    subprocess.run([*command, "stateful"], check=True)
    interrupt(signal.SIGINT, *command, "stateful-stopped")


def spend_privacy_budget() -> None:
    """Have a real site train for two rounds. The folder `site` gets its accepted spec, its records and the run."""
    Path("site").mkdir()
    federate = {"clients": "sites", "workers": 1, "rounds": 2, "aggregation": "fedavg", "local": PRIVATE}
    serve = {"sites": ["north"], "certificates": "certificates"}
    sections = {"task": "compat_task:AtSite", "state": "site/runs", "federate": federate, "serve": serve}
    spec = write_spec("site/accepted", sections)
    ripieno("certs", "init", "certificates", "--host", "127.0.0.1", "--site", "north")
    address = f"127.0.0.1:{free_port()}"
    options = ["--data", ".", "--certificates", "certificates/site-north", "--spec", spec, "--state", "site/records"]
    with subprocess.Popen([*RIPIENO, "site", "join", address, *options, "--new-budget", "--once"]) as site:
        try:
            ripieno("run", spec, "--name", "private", "--serve", address)
            assert site.wait(60) == 0
        finally:
            site.kill()


def run_flower() -> None:
    federate = {"workers": 2, "clients": 4, "rounds": 6}
    spec = check(complete({"task": "compat_flower:app", "state": "flower", "federate": federate}))

    def start(name: str, counter: Counter) -> Any:
        return run_lifecycle.start(spec, open_pool=make_virtual_opener(), name=name, observers=[counter], stop=counter)

    whole = Counter()
    assert start("app", whole).outcome == "done"
    assert start("app-stopped", Counter(whole.wakes // 2)).outcome == "interrupted"


def run_flower_project() -> None:
    folder = Path("flower-project")
    folder.mkdir()
    (folder / "pyproject.toml").write_text(FLOWER_PROJECT)
    shutil.copy("compat_flower.py", folder)
    words = ["run", ".", "--set", "tracking.enabled=false", "--set", "flower.clients=3", "--name"]
    with chdir(folder):
        ripieno(*words, "project")
        interrupt(signal.SIGTERM, *RIPIENO, *words, "project-stopped")


def build_script_command(function: str, folder: str) -> list[str]:
    return [sys.executable, "-c", f"import sys, compat_pickles; compat_pickles.{function}(sys.argv[1])", folder]


def run_script_search(kind: str) -> None:
    subprocess.run(build_script_command(f"search_{kind}", f"pickles/{kind}"), check=True)
    interrupt(signal.SIGKILL, *build_script_command(f"search_{kind}", f"pickles/{kind}-killed"))


def store_pickles() -> None:
    run_script_search("values")
    run_script_search("study")
    subprocess.run(build_script_command("tune_with_ray_objects", "pickles/ray-objects"), check=True)
    subprocess.run(build_script_command("merge_lines", "pickles/merge"), check=True)
    options = ["--nproc-per-node", "2", "--set", "tracking.enabled=false", "--set", "state=pickles/wrappers"]
    ripieno("run", "--name", "script", *options, "--", *build_script_command("save_wrappers", "{checkpoint_dir}"))


@contextmanager
def start_controller(state: str, *options: str, **variables: str) -> Iterator[subprocess.Popen[bytes]]:
    access = Path(state, "controller/access.json")
    access.unlink(missing_ok=True)
    Path("minutes").touch()
    command = [sys.executable, "-c", MOVED_CLOCK, "controller", "--local", *options, "--state", state]
    with subprocess.Popen(command, env=os.environ | variables) as controller:
        try:
            wait_until(access.exists, controller)
            yield controller
        finally:
            controller.terminate()


def advance_clock(minutes: int) -> None:
    """Move the controller's clock, and give it the time to stop and start runs."""
    with Path("minutes").open("a") as file:
        file.write("." * minutes)
    time.sleep(10)


def submit_held(client: Client, name: str, gpus: int, **schedule: Any) -> str:
    """Submit a command that creates the file NAME.started, and runs while the file `hold` exists."""
    spec = {
        "command": ["sh", "-c", f"touch {name}.started; while test -e hold; do sleep 0.2; done"],
        "resources": {"per_worker": {"gpu": gpus, "cpu": 0.25}},
        "schedule": schedule,
        "tracking": {"enabled": False},
    }
    return client.submit(spec, name=name, local_checks=False)


def log_decisions(policy: str) -> None:
    """Add a policy's decisions to the log in `gpu-queue`: commands compete for four pretended GPUs for nine hours."""
    hold = Path("hold")
    hold.touch()
    with start_controller("gpu-queue", "--policy", policy, RAY_OVERRIDE_RESOURCES=GPU_NODE) as controller:
        client = Client("gpu-queue")

        def submit(name: str, gpus: int, **schedule: Any) -> str:
            return submit_held(client, f"{policy}-{name}", gpus, **schedule)

        first = submit("first", 3)
        wait_until(Path(f"{first}.started").exists, controller)
        runs = [first, submit("large", 4), submit("small", 1)]
        advance_clock(2)
        urgent = submit("urgent", 2, priority=5)
        advance_clock(2)
        client.cancel(urgent)
        for minutes in (2, 70, 70):
            advance_clock(minutes)
        runs.append(submit("other-project", 2, project="other"))
        for minutes in (2, 130, 270):
            advance_clock(minutes)
        hold.unlink()
        assert {client.wait(run).status for run in runs} == {"done"}


def log_turns() -> None:
    """Add the decisions about two equal commands that each need all GPUs, over 14 hours."""
    hold = Path("hold")
    hold.touch()
    with start_controller("gpu-queue", RAY_OVERRIDE_RESOURCES=GPU_NODE) as controller:
        client = Client("gpu-queue")
        runs = [submit_held(client, name, 4) for name in ("turn-a", "turn-b")]
        wait_until(Path("turn-a.started").exists, controller)
        for minutes in (30, 40, 70, 200, 250, 250):
            advance_clock(minutes)
        hold.unlink()
        assert {client.wait(run).status for run in runs} == {"done"}


def fill_queue() -> None:
    """Leave a queue with runs that are done, waiting, and paused before and after they began.

    Those named `uploaded-*` come from a remote user. A user's first run uses up the hours, so later ones do not start.
    """
    spec = write_spec("queued", {"train": {**TRAIN, "workers": 2}})
    hours = [word for user in ("user", "ann", "bob") for word in ("--hours", f"{user}=0.00001")]
    with start_controller("queue", *hours) as controller:
        client = Client("queue")
        client.wait(client.submit(spec, name="done"))
        client.pause(client.submit(spec, name="paused"))
        client.submit(spec, name="waiting")
        upload_runs(client, controller)


def upload_runs(operator: Client, controller: subprocess.Popen[bytes]) -> None:
    folder = Path("upload").absolute()
    folder.mkdir()
    (folder / "count.sh").write_text(COUNT)
    (folder / "pace").touch()
    shutil.copy("compat_task.py", folder)
    work = Path("queue/controller/work").absolute()

    def start_and_pause(user: str, name: str, spec: dict[str, Any], marker: str) -> Client:
        access = Path(f"{user}.json").absolute()
        operator.admit(user).write(access)
        client = Client(access=access)
        with chdir(folder):
            client.submit(spec, name=name)
        wait_until(lambda: (work / name / "files" / marker).exists(), controller)
        client.pause(name)
        wait_until(lambda: client.run(name).status == "paused", controller)
        return client

    training = complete({"task": "compat_task:Paced", "train": {**LEASED, "workers": 2}})
    start_and_pause("bob", "uploaded-training", training, "reached")
    counting = {"command": ["sh", "count.sh"], "tracking": {"enabled": False}}
    ann = start_and_pause("ann", "uploaded-paused", counting, "count.txt")
    with chdir(folder):
        ann.submit({**counting, "command": ["cat", "count.sh"]}, name="uploaded-waiting")


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.default_int_handler)  # or the children of a background job ignore it
    run_on_ray()  # first, because on a busy machine Ray may fail to start
    run_scripts()
    run_autosaved_script()
    run_tune()
    pause_tune()
    spend_privacy_budget()
    run_virtually()
    run_flower()
    run_flower_project()
    store_pickles()
    fill_queue()
    for policy in ("goodput", "las", "fifo", "backfill"):
        log_decisions(policy)
    log_turns()
