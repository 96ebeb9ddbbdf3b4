"""A user's first run on a controller that runs in containers."""

import json
import shutil

from safetensors.torch import load_file

from tests.support import paced_task

TRAIN = {"workers": 1, "batch_size": 16, "epochs": 20, "optimizer": {"name": "sgd", "lr": 0.5}}
FINDS_NO_SECRET = (
    "! cat /state/controller/access.json && ! cat /state/first/spec.json "
    "&& ! grep -qszE '^(RAY_AUTH_TOKEN|RIPIENO_DATABASE)=' /proc/*/environ"
)
READ_MLFLOW = """
import json, mlflow
(run,) = mlflow.search_runs(search_all_experiments=True, output_format="list")
mlflow.artifacts.download_artifacts(run_id=run.info.run_id, dst_path="artifacts")
with open("tracked.json", "w") as file:
    json.dump({"status": run.info.status, "metrics": run.data.metrics}, file)
"""


def require_submitted_run_trains(controller, laptop, address):
    """Admit a user, who uploads a task from `laptop` and downloads its trained model. Her runs are confined."""
    home = laptop.locate(laptop.workdir)
    controller.run("sh", "-c", f"ripieno access ann --address {address} --state /state >ann.json")
    controller.locate(f"{controller.workdir}/policy.yaml").write_text("isolation: {variables: [TESTBED_ADDRESS]}")
    controller.run("ripieno", "controller", "policy", "policy.yaml", "--state", "/state")
    shutil.copy(controller.locate(controller.workdir) / "ann.json", home)
    shutil.copy(paced_task.__file__, home / "uploaded.py")
    (home / "train.yaml").write_text(json.dumps({"task": "uploaded:Paced", "train": TRAIN}))
    laptop.run("ripieno", "submit", "train.yaml", "--name", "first", RIPIENO_ACCESS="ann.json")
    laptop.run("ripieno", "download", "first", "model", RIPIENO_ACCESS="ann.json")
    task = paced_task.Paced()
    model = task.model()
    model.load_state_dict(load_file(home / "model" / "model.safetensors"))
    inputs, labels = task.data("other").tensors
    assert (model(inputs).argmax(1) == labels).float().mean() > 0.85
    looks = ["--set", "tracking.enabled=false", "--", "sh", "-c", f"test -d /state/first && {FINDS_NO_SECRET}"]
    laptop.run("ripieno", "submit", *looks, RIPIENO_ACCESS="ann.json")


def require_run_is_tracked(controller):
    """Check that the controller's MLflow server has the only run, with its metrics and artifacts."""
    home = controller.locate(controller.workdir)
    controller.run("python", "-c", READ_MLFLOW)
    tracked = json.loads((home / "tracked.json").read_text())
    assert tracked["status"] == "FINISHED"
    assert tracked["metrics"]["test_accuracy"] > 0.85
    assert [file for file in (home / "artifacts").rglob("*") if file.is_file()]
