"""The fork server imports a task's libraries only if the task's code cannot configure them first."""

import sys

import pytest

from ripieno.orchestrator.runtime.user_code.import_path import is_user_path
from ripieno.orchestrator.runtime.user_code.preloadable_libraries import list_preloadable
from ripieno.orchestrator.runtime.workers.ray_prestart import select_fork_server
from ripieno.orchestrator.spec import Spec

IMPORT = "from transformers import AutoModel\n"
TASK = "class Task:\n    def model(self):\n        {}\n"


@pytest.fixture
def list_for(tmp_path, monkeypatch):
    """A function that writes a project, and returns the packages that are preloaded for its task."""
    project, installed = tmp_path / "project", tmp_path / "site-packages"
    for package in ("transformers", "peft", "regex", "company"):
        (installed / package).mkdir(parents=True)
        (installed / package / "__init__.py").touch()
    monkeypatch.setattr(sys, "path", [str(project), str(installed), *(p for p in sys.path if not is_user_path(p))])

    def write_and_list(files, task="task:Task"):
        for name, text in files.items():
            (project / name).parent.mkdir(parents=True, exist_ok=True)
            (project / name).write_text(text)
        return {module.partition(".")[0] for module in list_preloadable(task)}

    return write_and_list


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"task.py": IMPORT}, {"transformers"}),
        ({"task.py": "from ripieno.huggingface import HuggingFaceTask"}, {"transformers"}),
        ({"task.py": TASK.format("import peft")}, {"transformers", "peft"}),
        ({"task.py": f"def build():\n    {IMPORT}{TASK.format('build()')}"}, {"transformers"}),
        ({"task.py": "from nets import big", "nets/big.py": "from . import b", "nets/b.py": IMPORT}, {"transformers"}),
        (
            {"task.py": f"import os\nos.environ['A'], os.environ.get('B'), 'C' in os.environ\n{IMPORT}"},
            {"transformers"},
        ),
        ({"task.py": f"import torch\ntorch.backends.cudnn.benchmark = True\n{IMPORT}"}, {"transformers"}),
        ({"task.py": f"import nets\n{TASK.format('nets.big()')}", "nets.py": f"def big(): {IMPORT}"}, {"transformers"}),
        ({"task.py": f"import nets\n{TASK.format('nets.small()')}", "nets.py": f"def big(): {IMPORT}"}, set()),
        ({"task.py": "import torch"}, set()),
        ({"task.py": f"class Other:\n    {IMPORT}{TASK.format('pass')}"}, set()),
    ],
)
def test_the_libraries_that_the_task_needs_are_preloaded(list_for, files, expected):
    assert list_for(files) == expected


def test_a_task_in_a_package_is_found_and_its_package_is_read(list_for):
    assert list_for({"pack/__init__.py": "", "pack/task.py": IMPORT}, "pack.task:Task") == {"transformers"}
    assert not list_for({"pack/__init__.py": "import os; os.environ['HF_HOME'] = 'a'"}, "pack.task:Task")


@pytest.mark.parametrize("file", ["task.py", "settings.py"])
@pytest.mark.parametrize(
    "code",
    [
        "import os; os.environ['HF_HOME'] = 'cache'",
        "import os; os.environ.setdefault('HF_HUB_OFFLINE', '1')",
        "import os; os.environ |= {'HF_HOME': 'cache'}",
        "import os; del os.environ['HF_HOME']",
        "import os; variables = os.environ",
        "from os import environ as variables",
        "def configure():\n    import os\n    os.putenv('HF_HOME', 'cache')",
        "from huggingface_hub import constants; constants.HF_HUB_OFFLINE = True",
        "import torch.nn; setattr(torch.nn, 'GELU', torch.nn.ReLU)",
        "import dotenv",
        "import company.settings",
        "import sys; sys.path.insert(0, 'vendor')",
        "import sys; sys.modules['torchvision'] = None",
        "import importlib; importlib.import_module('other')",
        "def broken(:",
    ],
)
def test_nothing_is_preloaded_if_the_code_may_configure_a_library(list_for, file, code):
    files = {"task.py": f"import settings\n{IMPORT}", "settings.py": ""}
    assert list_for(files)
    assert not list_for({**files, file: f"{code}\n{files[file]}"})


@pytest.mark.parametrize("file", ["datasets.py", "regex.py", "transformers/__init__.py"])
def test_nothing_is_preloaded_if_a_library_could_import_a_module_of_the_project(list_for, file):
    assert not list_for({"task.py": IMPORT, file: ""})


@pytest.mark.slow
@pytest.mark.standin
def test_a_preloaded_library_that_uses_the_gpu_does_not_break_the_workers(tmp_path):
    (tmp_path / "eager.py").write_text("import torch\nif torch.accelerator.is_available(): torch.ones(1).to('standin')")
    sys.path.append(str(tmp_path))
    given = {"task": "some:Task", "train": {"workers": 1}}
    server = select_fork_server(None, Spec.model_validate(given), "0", ["eager"])
    program = "import sys, torch; assert 'eager' in sys.modules; assert not torch.standin._is_in_bad_fork()"
    with server.fork("builtins:exec", program, path=sys.path) as child:
        child.wait()

    assert select_fork_server(server, Spec.model_validate(given), "0") == server
    with_gpus = Spec.model_validate({**given, "resources": {"per_worker": {"gpu": 1}}})
    assert select_fork_server(server, with_gpus, "0") != server
