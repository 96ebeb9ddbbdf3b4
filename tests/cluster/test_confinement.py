"""The rules and variables of a confined process, tried on the real kernel."""

import os
import subprocess
import sys
from functools import partial
from importlib.util import find_spec

import msgspec
import pytest

from ripieno.cluster.confinement import rules
from ripieno.cluster.confinement import sandbox as sandboxes
from ripieno.cluster.confinement.landlock import restrict_self
from ripieno.cluster.confinement.rules import Confinement
from ripieno.cluster.confinement.sandbox import make_id, open_sandbox
from ripieno.cluster.confinement.self_test import explain_unconfinable, list_open_layers
from ripieno.cluster.confinement.variables import select_variables
from ripieno.cluster.forkserver import ChildEnded, ForkServer
from ripieno.cluster.launchers.confined_members import ConfinedRun, prepare_confined_member
from ripieno.cluster.launchers.confined_start import Start, make_confined_command
from ripieno.cluster.runtime_environment import CLUSTER_VARIABLE, RunEnvironment
from tests.support.ray_head import ROOT
from tests.support.user_projects import write_files

pytestmark = pytest.mark.skipif(bool(explain_unconfinable()), reason=explain_unconfinable())


@pytest.fixture
def allows(tmp_path):
    """Return a function that says which shell commands succeed under a confinement."""
    names = ("state/own/file", "state/other/file", "state/used/file", "data/file", "data/private/file", "out/file")
    write_files(tmp_path, dict.fromkeys(names, "dummy"))

    def run(commands, **paths):
        paths = {key: [str(tmp_path / name) for name in names] for key, names in paths.items()}
        with open_sandbox(Confinement(make_id(), str(tmp_path / "homes/bob"), **paths)) as sandbox:
            options = {"env": sandbox.build_environment(), "preexec_fn": partial(restrict_self, sandbox.ruleset)}
            start = partial(subprocess.run, shell=True, cwd=tmp_path, capture_output=True, **options)
            return [command for command in commands if not start(command).returncode]

    return run


def test_a_process_reaches_only_what_is_granted(allows):
    granted = [
        *("cat state/own/file", "mkdir state/own/new", "mv state/own/file state/own/new", "cat state/used/file"),
        *("cat data/file", "echo >out/new", "echo >$HOME/file", "echo >$TMPDIR/file", "cat /etc/passwd >/dev/null"),
        "ls /dev",
        f"{sys.executable} -c 'import ripieno, multiprocessing; multiprocessing.Lock()'",
    ]
    denied = [
        *("cat state/other/file", "ls state", "echo >state/used/file", "rm state/used/file", "echo >data/file"),
        *("cat data/private/file", "echo >/tmp/ripieno-denied", "ls /tmp", f"cat /proc/{os.getpid()}/environ"),
        *("ln state/other/file state/own/hard", "ln -s ../other/file state/own/soft && cat state/own/soft"),
        *("mv state/other state/own", "mv state/own state/renamed"),
    ]
    paths = {"write": ["state/own"], "read": ["state/used"], "shared_read": ["data"], "shared_write": ["out"]}
    assert allows([*granted, *denied], hidden=["state", "data/private"], **paths) == granted


def test_a_listed_folder_does_not_open_a_hidden_one_inside_it(allows, tmp_path):
    (tmp_path / "link").symlink_to("state")
    commands = ["cat data/file", "cat state/other/file", "cat link/other/file"]
    assert allows(commands, shared_write=["."], hidden=["state"]) == commands[:1]


def test_a_file_with_a_withheld_credential_is_hidden(allows, tmp_path, monkeypatch):
    monkeypatch.setenv("GOOGLE_APPLICATION_CREDENTIALS", str(tmp_path / "data/file"))
    commands = ["cat data/private/file", "cat data/file"]
    assert allows(commands, shared_read=["data"]) == commands[:1]


def test_the_temporary_folder_lasts_until_the_runs_last_process_has_left(tmp_path):
    confinement = Confinement(make_id(), str(tmp_path / "homes/bob"))
    with open_sandbox(confinement) as first:
        with open_sandbox(confinement) as second:
            (second.temporary / "file").touch()
        assert (first.temporary / "file").exists()
    assert (first.temporary.exists(), first.sockets.exists(), first.home.exists()) == (False, False, True)


def test_only_known_and_listed_variables_are_passed():
    passed = {"PATH": "/bin", "NCCL_DEBUG": "INFO", "CUDA_VISIBLE_DEVICES": "1", "https_proxy": "http://proxy:1"}
    passed |= {"AWS_SECRET_ACCESS_KEY": "listed", "RAY_USE_TLS": "1"}
    withheld = {"HF_TOKEN": "x", "UNKNOWN": "x", "MLFLOW_TRACKING_PASSWORD": "x", "TORCH_HOME": "/cache"}
    withheld |= {"PIP_INDEX_URL": "https://me:password@index", "RAY_AUTH_TOKEN": "x", "RIPIENO_ACCESS": "/file"}
    assert select_variables(passed | withheld, ["AWS_*"]) == passed
    assert not {"RAY_AUTH_TOKEN", "RIPIENO_ACCESS"} & select_variables(withheld, ["*"]).keys()


def test_the_settings_of_gpus_and_their_networks_are_passed_but_not_their_caches():
    names = "NCCL_P2P_DIRECT_DISABLE NCCL_IB_DATA_DIRECT OFI_NCCL_PROTOCOL RDMAV_FORK_SAFE TRITON_PRINT_AUTOTUNING"
    passed = dict.fromkeys([*names.split(), "CUDA_CACHE_DISABLE", "TORCHINDUCTOR_FX_GRAPH_CACHE"], "1")
    passed |= {"FI_MR_CACHE_MONITOR": "userfaultfd", "CUDA_MPS_PIPE_DIRECTORY": "/run/mps"}
    folders = "TRITON_CACHE_DIR TRITON_HOME CUDA_CACHE_PATH HF_HUB_CACHE PYTHONPYCACHEPREFIX TORCH_EXTENSIONS_DIR"
    assert select_variables(passed | dict.fromkeys(folders.split(), "/cache")) == passed


def test_the_pipes_of_mps_can_be_used_but_not_replaced(allows, tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_MPS_PIPE_DIRECTORY", str(tmp_path / "data"))
    commands = ["echo >>$CUDA_MPS_PIPE_DIRECTORY/file", "rm data/file", "echo >data/new"]
    assert allows(commands) == commands[:1]
    (tmp_path / "link").symlink_to("data")
    monkeypatch.setenv("CUDA_MPS_PIPE_DIRECTORY", str(tmp_path / "link"))
    assert not allows(commands)


def test_a_device_that_cuda_creates_at_its_first_use_is_granted(allows, tmp_path, monkeypatch):
    (device := tmp_path / "devices/uvm").parent.mkdir()
    monkeypatch.setattr(rules, "SYSTEM_SOCKETS", [str(device)])  # granted like a device, but outside /dev
    monkeypatch.setattr(sandboxes, "NVIDIA_MODULE", tmp_path)
    monkeypatch.setattr(sandboxes, "UNIFIED_MEMORY_DEVICE", device)
    monkeypatch.setattr(sandboxes, "INITIALIZE_CUDA", f"open('{device}', 'x')")
    assert allows(["echo >>devices/uvm"])


@pytest.mark.slow
def test_a_copy_of_a_clean_fork_server_has_tritons_cache_in_the_users_home(tmp_path, monkeypatch):
    if not find_spec("triton"):
        pytest.skip("this build of torch has no Triton")
    monkeypatch.setenv(CLUSTER_VARIABLE, "127.0.0.1:1")
    clean = ForkServer.new(["triton"])
    run = ConfinedRun(Confinement(make_id(), f"{tmp_path}/homes/bob"), RunEnvironment(), clean)
    program = "from triton.runtime.cache import FileCacheManager; FileCacheManager('key').put('code', 'kernel')"
    own = ForkServer.new(clean.modules)
    with (
        prepare_confined_member(run, own, sys.path, {}) as place,
        own.fork("builtins:exec", program, **place._asdict()) as child,
    ):
        child.wait()
    assert [*(tmp_path / "homes/bob").rglob("kernel")]


def test_every_layer_that_the_kernel_has_holds():
    kernel = tuple(map(int, os.uname().release.partition("-")[0].split(".")[:2]))
    assert [layer for layer in list_open_layers() if tuple(map(int, layer.linux.split("."))) <= kernel] == []


@pytest.mark.parametrize(
    ("wrapper", "error", "cause"),
    [((), "EPERM", "seccomp"), ((), "EOPNOTSUPP", "lsm"), (("setarch", "--uname-2.6"), "ENOSYS", "5.19")],
)
def test_a_host_that_cannot_confine_says_why_and_runs_nothing(tmp_path, wrapper, error, cause):
    (tmp_path / "limits").write_bytes(msgspec.json.encode(Start(Confinement(make_id(), f"{tmp_path}/homes/bob"), {})))
    command = make_confined_command(tmp_path / "limits", "/bin/echo", "started")
    command = [*wrapper, sys.executable, "-m", "tests.support.without_landlock", error, *command]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout, cause in done.stderr, "Traceback" in done.stderr) == (1, "", True, False)


def test_a_copy_of_a_clean_fork_server_has_its_imports_and_is_confined(tmp_path, monkeypatch):
    monkeypatch.setenv(CLUSTER_VARIABLE, "127.0.0.1:1")
    monkeypatch.setenv("TEAM_PASSWORD", "dummy")
    clean = ForkServer.new(["colorsys"])
    run = ConfinedRun(Confinement(make_id(), f"{tmp_path}/homes/bob"), RunEnvironment(), clean)
    (tmp_path / "secret").touch()
    program = "import os, sys; assert 'colorsys' in sys.modules and 'TEAM_PASSWORD' not in os.environ\n"
    program += f"open(os.path.expanduser('~/file'), 'w'); open('{tmp_path}/secret')"
    own = ForkServer.new(clean.modules)
    with (
        prepare_confined_member(run, own, sys.path, {}) as place,
        own.fork("builtins:exec", program, **place._asdict()) as child,
        pytest.raises(ChildEnded, match="PermissionError"),
    ):
        child.wait()
    assert (tmp_path / "homes/bob/file").exists()
