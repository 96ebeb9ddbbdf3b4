"""The part `checks`. A check uses Ripieno as a user would, and returns what it has verified."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file

from benchmarks.gpu.programs import tasks
from benchmarks.gpu.project import Project, request_stop, require
from benchmarks.gpu.results import PASSED, REAL_DEVICES
from benchmarks.gpu.session import Session
from ripieno import Split
from tests.support.ports import free_port

LIMIT_S = 300.0
HOST_GB, GPU_GB = 5.0, 3.0
"""The needs of a check. Most of it is the libraries and the CUDA contexts of its processes."""

LEARNED = 0.85
"""Every Task reaches this test accuracy easily, and guessing gives at most 0.5."""

ROUNDING = 0.02
"""The share of the test samples whose class may differ between a GPU and a CPU."""

NOTICED_WITHIN_STEPS = 16
ADAMW = {"name": "adamw", "lr": 0.01}
TRAIN = {"workers": 1, "epochs": 4, "optimizer": ADAMW}


def make_spec(task: type[tasks.Classifier], gpu: float = 1, **keys: Any) -> dict[str, Any]:
    return {"task": f"programs.tasks:{task.__name__}", "resources": {"per_worker": {"gpu": gpu}}, **keys}


def read_marks(project: Project, kind: str) -> list[list[str]]:
    return [file.name.split("-")[1:] for file in Path(project.environment[tasks.MARKS]).glob(f"{kind}-*")]


def require_device(project: Project, device: str, processes: int = 1) -> None:
    devices = [name for name, _ in read_marks(project, "device")]
    require(set(devices) == {device}, f"the steps ran on {sorted(set(devices))}, and not only on {device}")
    require(len(devices) >= processes, f"only {len(devices)} of {processes} workers trained")


def describe_accuracy(accuracy: float) -> str:
    require(accuracy >= LEARNED, f"the accuracy is {accuracy:.3f}, below {LEARNED}")
    return f"accuracy {accuracy:.3f}"


def learn(project: Project, spec: Mapping[str, Any], processes: int = 1) -> dict[str, Any]:
    """Run a spec, which must train on the device that it asks for, with no failed work."""
    outcome = project.run_spec(spec)
    require_device(project, project.session.device if spec["resources"]["per_worker"]["gpu"] else "cpu", processes)
    require(not outcome["faults"]["failures"], f"work failed: {outcome['faults']['failures']}")
    return outcome


def check_training(task: type[tasks.Classifier], project: Project, gpu: float = 1, **keys: Any) -> str:
    """The model must learn, and its file must give the reported accuracy in plain PyTorch on the CPU."""
    section: dict[str, Any] = TRAIN | keys
    outcome = learn(project, make_spec(task, gpu, train=section), section["workers"])
    reported = outcome["metrics"]["test_accuracy"]
    model = task().model().eval()
    model.load_state_dict(load_file(outcome["model_file"]))
    with torch.no_grad():
        scored: Any = task().metrics(model, task().data(Split.TEST).tensors)["accuracy"]
    accuracy = float(getattr(scored, "mean", scored))  # a mean over pixels comes with its weight
    require(abs(accuracy - reported) <= ROUNDING, f"the file's accuracy is {accuracy}, but {reported} was reported")
    return f"{describe_accuracy(reported)}, also from the file"


def check_deepspeed(project: Project) -> str:
    train = partial(check_training, tasks.Classifier, project, trainer={"deepspeed": {"stage": 3}})
    if project.session.device in REAL_DEVICES:
        return train()
    return f"on the CPU, since DeepSpeed does not support {project.session.device}: {train(0)}"


def check_search(project: Project) -> str:
    space = {"model.width": {"choice": [16, 32]}, "optimizer.lr": {"log": [0.01, 0.1]}}
    search = {"workers": 2, "trials": 6, "epochs": 3, "space": space}
    outcome = learn(project, make_spec(tasks.Classifier, 0.5, search=search))
    return describe_accuracy(outcome["metrics"]["test_accuracy"])


def check_federation(project: Project) -> str:
    federate = {"workers": 1, "clients": 4, "rounds": 4, "local": {"optimizer": ADAMW}}
    outcome = learn(project, make_spec(tasks.Recurrent, federate=federate))
    return describe_accuracy(outcome["metrics"]["test_accuracy"])


def check_merge(project: Project) -> str:
    """`fisher` takes gradients in eval mode."""
    parents = {"count": 2, "start_epochs": 2, "optimizer": ADAMW}
    merge = {"workers": 1, "parents": parents, "method": ["greedy_soup", "fisher"]}
    outcome = learn(project, make_spec(tasks.Recurrent, merge=merge))
    return describe_accuracy(outcome["metrics"]["test_accuracy"])


def check_registered_model(project: Project) -> str:
    outcome = learn(project, make_spec(tasks.Dropout, train=TRAIN | {"registered_as": "checked"}))
    project.run("programs.registered_model", outcome["tracking_uri"], "checked")
    accuracy, reported = project.read_result()["accuracy"], outcome["metrics"]["test_accuracy"]
    require(abs(accuracy - reported) <= ROUNDING, f"MLflow's model has the accuracy {accuracy}, and not {reported}")
    return f"{describe_accuracy(accuracy)} through mlflow.pyfunc"


def check_replay(project: Project) -> str:
    outcome = learn(project, make_spec(tasks.Dropout, train=TRAIN, deterministic="strict"))
    project.run("ripieno", "replay", "run", "--json")
    replayed = json.loads(next(line for line in reversed(project.lines) if line.startswith("{")))
    require(outcome["weights_sha256"] in replayed.values(), f"the replay gave other weights: {replayed}")
    require_device(project, project.session.device, processes=2)  # the run's worker, and the replay
    return f"{describe_accuracy(outcome['metrics']['test_accuracy'])}, equal weights"


def check_non_finite_loss(project: Project) -> str:
    train = {"workers": 1, "checkpoints": {"every": {"rounds": 4}, "keep": 100}}
    outcome = project.run_spec(make_spec(tasks.Diverging, train=train), expected="failed")
    require_device(project, project.session.device)
    require(re.search(r"(?i)finite|\bnan\b", outcome["reason"]), f"it failed for another cause: {outcome['reason']}")
    require(outcome["model_file"] is None, "a model was delivered")
    steps = max(int(step) for (step,) in read_marks(project, "step")) - tasks.FIRST_BAD_STEP
    require(0 <= steps <= NOTICED_WITHIN_STEPS, f"training ended {steps} steps after the first NaN")
    files = [*Path(outcome["folder"]).rglob("*.safetensors")]
    require(files, "the checkpoints before the NaN are missing")
    spoiled = [file.name for file in files if not all(value.isfinite().all() for value in load_file(file).values())]
    require(not spoiled, f"non-finite values were saved in {spoiled}")
    return f"ended {steps} steps after the first NaN, with {len(files)} finite files"


def check_device_assert(project: Project) -> str:
    widths = [tasks.BROKEN_WIDTH - 1, tasks.BROKEN_WIDTH + 1]  # the dry run tries only the ends of a range
    search = {**TRAIN, "space": {"model.width": {"int": widths}}, "method": "grid", "confirm": None}
    outcome = project.run_spec(make_spec(tasks.Lookup, search=search))
    require_device(project, project.session.device)
    failures = outcome["faults"]["failures"]
    require(failures.keys() == {"user error"}, f"the failures are {failures}, and not the trial's own")
    finished = len([*Path(outcome["folder"], "models").glob("*.safetensors")])
    require(finished == 2, f"{finished} of the two sound trials gave a model")
    return f"{describe_accuracy(outcome['metrics']['test_accuracy'])}, one of three trials failed"


def check_stopped_script(project: Project) -> str:
    def list_epochs() -> list[int]:
        return [int(epoch) for epoch in re.findall(r"begins epoch (\d+)", "\n".join(project.lines))]

    script = ("--gpus", "1", "--", "python", "-m", "programs.script")
    stopped = project.start("ripieno", "run", "--name", "stopped", *script, "0.5")
    project.wait_until(lambda: 2 in list_epochs(), stopped)
    request_stop(stopped)
    project.wait(stopped)
    require(not any("RESULT {" in line for line in project.lines), "the script ended before the stop reached it")
    project.lines.clear()
    project.run("ripieno", "resume", "stopped")
    resumed, first_epoch = project.read_result(), list_epochs()[0]
    require(first_epoch > 0, "the script started again instead of resuming")
    require(resumed["device"] == project.session.device, f"the script trained on {resumed['device']}")
    project.lines.clear()
    project.run("ripieno", "run", "--name", "whole", *script, "0")
    require(project.read_result() == resumed, "the weights differ from those of an uninterrupted run")
    return f"resumed in epoch {first_epoch}, with an uninterrupted run's weights"


def check_ray_job(project: Project) -> str:
    """A user with the role `submit` sends the job with Ray's own client. It must not read the operator's key."""
    home = project.folder / "home"
    home.mkdir()
    (home / "ray_bootstrap_config.yaml").write_text("provider: {}")  # or Ray asks the clouds where it runs
    (project.folder / "job").mkdir()
    (project.folder / "programs").rename(project.folder / "job/programs")
    project.environment["HOME"] = str(home)
    address = f"127.0.0.1:{free_port()}"
    controller = project.start("ripieno", "controller", "--local", "--ray-jobs", address)
    project.wait_until(lambda: any("listening at" in line for line in project.lines), controller)

    from ripieno import Client

    token = Client(project.folder / "runs").admit("ann").token
    project.environment |= {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": token}
    options = f"--address=http://{address}", "--working-dir=job", '--metadata-json={"gpus": "1", "cpus": "1"}'
    program = "python", "-m", "programs.ray_job", str(project.folder / "runs/controller/access.json")
    project.run("ray.scripts.scripts", "job", "submit", *options, "--", *program)
    result = project.read_result()
    require(result["device"] == project.session.device, f"the job trained on {result['device']}")
    require(result["confined"], "the job trained, but was not confined")
    return f"{describe_accuracy(result['accuracy'])}, confined"


CHECKS: Mapping[str, Callable[[Project], str]] = {  # the longest first
    "stopped-script": check_stopped_script,
    "ray-job": check_ray_job,
    "replay": check_replay,
    "registered-model": check_registered_model,
    "deepspeed": check_deepspeed,
    "fsdp": partial(check_training, tasks.Classifier, trainer="fsdp"),
    "device-assert": check_device_assert,
    "search": check_search,
    "federate": check_federation,
    "merge": check_merge,
    "shared-gpu": partial(check_training, tasks.Classifier, gpu=0.5, workers=2),
    "train": partial(check_training, tasks.Classifier),
    "pooling": partial(check_training, tasks.Pooling),
    "segmentation": partial(check_training, tasks.Segmentation),
    "ctc": partial(check_training, tasks.Transcription),
    "class-weights": partial(check_training, tasks.ClassWeights),
    "non-finite": check_non_finite_loss,
}


def run_checks(session: Session) -> None:
    def run(name: str) -> None:
        try:
            with Project(session, name, LIMIT_S) as project:
                marks = session.scratch / f"{name}-marks"
                marks.mkdir()
                project.environment[tasks.MARKS] = str(marks)
                session.add_row("checks", name, PASSED, CHECKS[name](project))
        except Exception as error:
            session.add_failure("checks", name, error)

    places = min(session.count_places(cores=0.9, host_gb=HOST_GB), max(1, int(session.gpu_gb / GPU_GB)))
    with ThreadPoolExecutor(places) as pool:
        try:
            list(pool.map(run, session.select(CHECKS)))
        except KeyboardInterrupt:
            session.last_s = 0  # ends the running checks, which the pool waits for
            raise
