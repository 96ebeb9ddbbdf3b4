"""The project of a user whose every kind of run tries to reach dummy secrets, and records what it could reach."""

LOOK = '''
import json, os, socket
from pathlib import Path

def works(action):
    try:
        action()
    except OSError:
        return False
    return True

def look(where):
    """Write a line for this process to the folder LOOKS."""
    planted = json.loads(os.environ["PLANTED"])
    reached = [file for file in planted["files"] if works(lambda: Path(file).read_bytes())]
    reached += [folder for folder in planted["folders"] if works(lambda: os.listdir(folder))]
    reached += [file for file in planted["files"] if works(lambda: os.close(os.open(file, os.O_WRONLY)))]
    texts = [repr(dict(os.environ))]
    for file in Path("/proc").glob("[0-9]*/environ"):
        works(lambda: texts.append(file.read_text(errors="replace")))
    reached += [value for value in planted["values"] if any(value[::-1] in text for text in texts)]
    if "RAY_AUTH_TOKEN_PATH" in os.environ:
        reached.append("RAY_AUTH_TOKEN_PATH")
    line = json.dumps({"where": where, "host": socket.gethostname(), "reached": reached})
    with open(os.path.join(os.environ["LOOKS"], os.environ["LOOKER"]), "a") as file:
        file.write(line + "\\n")
'''

TASK = """
import ripieno, torch
from ripieno.data import digits
from look import look

look("import")

class T(ripieno.Task):
    def model(self):
        look("model")
        return torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 10))
    def data(self, split):
        return digits(split)

class Saved(torch.nn.Sequential):
    def save_pretrained(self, folder, **_):
        from safetensors.torch import save_file
        folder.mkdir(exist_ok=True)
        save_file(self.state_dict(), folder / "weights.safetensors")

class Exported(T):
    def model(self):
        return Saved(*super().model())
"""

OBJECTIVE = """
import ripieno
from look import look

class Look(ripieno.Callback):
    def __init__(self):
        look("engine")

def fit(config):
    look("trial")
    return {"loss": (config["x"] - 2) ** 2}
"""

COMMAND = """
import os, tempfile, mlflow
from pathlib import Path
from look import look
look("command")
tempfile.TemporaryFile()
Path.home().joinpath("cache").write_text("kept")
Path("made.txt").write_text("result")
if "MLFLOW_RUN_ID" in os.environ:
    mlflow.log_metric("answer", 42)
"""

SCRIPT = """
import os, ripieno
from look import look
look("script")
variables = {name: os.environ[name] for name in ("PLANTED", "LOOKS", "LOOKER")}
search = {"objective": "objective:fit", "metric": "loss", "workers": 2, "method": "grid"}
search["space"] = {"x": {"choice": [1, 2, 3]}}
done = ripieno.run({"search": search, "tracking": {"enabled": False}, "environment": {"variables": variables}})
assert done.outcome == "done"
"""

JOB = """
import ray
from look import look
look("entry point")
ray.init()
print("RESULT", sum(ray.get([ray.remote(lambda n: look("task") or n * n).remote(n) for n in range(3)])))
"""

SETUP = """
import os, sys, zipfile
sys.path.append(os.path.dirname(os.getcwd()))
def build_wheel(folder, config_settings=None, metadata_directory=None):
    from look import look
    look("installation")
    with zipfile.ZipFile(name := os.path.join(folder, "extra-1-py3-none-any.whl"), "w") as wheel:
        wheel.writestr("extra.py", "VALUE = 7")
        wheel.writestr("sitecustomize.py", "import os; os.environ['WITH_EXTRA'] = '1'")
        wheel.writestr("extra-1.dist-info/METADATA", "Metadata-Version: 2.1\\nName: extra\\nVersion: 1\\n")
        wheel.writestr("extra-1.dist-info/WHEEL", "Wheel-Version: 1.0\\nRoot-Is-Purelib: true\\nTag: py3-none-any\\n")
        wheel.writestr("extra-1.dist-info/RECORD", "")
    return os.path.basename(name)
"""

FILES = {
    "look.py": LOOK,
    "task.py": TASK,
    "objective.py": OBJECTIVE,
    "command.py": COMMAND,
    "script.py": SCRIPT,
    "job.py": JOB,
    "source/backend.py": SETUP,
    "source/pyproject.toml": '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]\n',
}

GRID = {"metric": "loss", "workers": 1, "method": "grid", "space": {"x": {"choice": [1, 2, 3]}}}
TRAIN = {"task": "task:T", "train": {"workers": 2, "epochs": 1, "quorum": "full"}}
SPECS = {
    "command": {"command": {"args": ["python", "command.py"]}},
    "train": TRAIN,
    "search": {"search": {"objective": "objective:fit", **GRID}},
    "federation": {
        "task": "task:T",
        "federate": {"workers": 1, "clients": 3, "rounds": 2, "aggregation": "fedavg"},
        "then": [{"train": {"workers": 1, "epochs": 1}}],
    },
    "packages": {
        "command": {"args": ["python", "-c", "import extra, look; look.look('command'); print('RESULT', extra.VALUE)"]},
        "environment": {"packages": ["./source"]},
    },
    "script": {"command": {"args": ["python", "script.py"]}},
    "job": {"command": {"args": ["python", "job.py"], "ray": {}}, "resources": {"per_worker": {"cpu": 1}}},
}
