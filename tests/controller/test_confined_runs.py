"""The limits of a `submit` user's runs under a real controller, the policy that widens them, and bad input."""

from contextlib import chdir, suppress
from itertools import count
from pathlib import Path

import pytest
from mlflow import MlflowClient

from ripieno.cluster.confinement.landlock import SIGNAL_VERSION, find_version
from ripieno.cluster.confinement.self_test import explain_unconfinable
from ripieno.orchestrator.controller.ray_jobs_api.job_details import JobLogReader
from ripieno.orchestrator.runs.client.controller_client import Client
from ripieno.orchestrator.runs.client.errors import Refused
from tests.support.forked_command import start_command
from tests.support.ray_job_queue import start_job_queue, wait_for

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.timeout(900),
    pytest.mark.skipif(bool(explain_unconfinable()), reason=explain_unconfinable()),
]
NUMBERS = count()


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    folder = tmp_path_factory.mktemp("queue")
    store = MlflowClient(f"sqlite:///{folder}/mlflow.db")
    store.create_run(store.create_experiment("earlier", str(folder / "mlartifacts")))
    (folder / "runs/controller").mkdir(parents=True)
    (folder / "runs/controller/queue.db").symlink_to(tmp_path_factory.mktemp("volume") / "queue.db")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TEAM_PASSWORD", "dummy")
        with start_job_queue(folder, nodes=0) as queue:
            yield queue


@pytest.fixture
def queue(running, tmp_path):
    running.client.set_policy({})
    (tmp_path / "project").mkdir()
    (tmp_path / "project/.env").write_text("dummy")
    with chdir(tmp_path / "project"):
        yield running


def admit(queue, user, role="submit"):
    queue.client.admit(user, role).write(queue.folder / f"{user}.json")
    return Client(access=queue.folder / f"{user}.json")


def submit(user, script, **spec):
    command = {"args": ["sh", "-ec", script], "retries": 0}
    return user.submit({"command": command, "tracking": {"enabled": False}, **spec}, name=f"run-{next(NUMBERS)}")


def run(user, script, **spec):
    """Return the finished run, and what it has printed after `=`."""
    done = user.wait(submit(user, script, **spec))
    return done, [line.partition(") =")[2] for line in user.read(done.run)[0].decode().splitlines() if ") =" in line]


def test_a_denied_path_names_the_setting_that_then_opens_it(queue, tmp_path):
    bob, script = admit(queue, "bob"), f"echo $TEAM_PASSWORD >{tmp_path}/bob/file"
    (tmp_path / "bob").mkdir()
    failed, _ = run(bob, script)
    assert (failed.status, "isolation.write_paths" in failed.why) == ("failed", True)
    queue.client.set_policy({"isolation": {"write_paths": [f"{tmp_path}/{{user}}"]}})
    assert (run(bob, script)[0].status, (tmp_path / "bob/file").read_text()) == ("done", "\n")
    assert run(admit(queue, "carol"), script)[0].status == "failed"
    queue.client.set_policy({"isolation": {"write_paths": [str(tmp_path)], "variables": ["TEAM_*"]}})
    assert (run(bob, script)[0].status, (tmp_path / "bob/file").read_text()) == ("done", "dummy\n")


def test_no_listed_path_opens_the_controllers_state(queue):
    queue.client.set_policy({"isolation": {"read_paths": [str(queue.folder.parent), str(queue.folder)]}})
    files = [(queue.folder / "runs/controller" / name).resolve(strict=True) for name in ("access.json", "queue.db")]
    files.append(queue.folder / "ray_bootstrap_config.yaml")
    script = f"for file in {' '.join(map(str, files))}; do if cat $file >/dev/null; then echo =$file; fi; done"
    assert run(admit(queue, "bob"), script)[1] == [str(files[2])]


def test_a_run_reads_a_run_that_it_names_but_not_its_secrets(queue):
    words = ["run", "--name", "earlier", "--set", "tracking.enabled=false", "--", "true", "--api-key=the-dummy-secret"]
    with start_command(*words, output=queue.folder / "earlier.log", folder=queue.folder) as command:
        assert command.wait() == 0, command.read_output()
    folder = queue.folder / "runs/earlier"
    script = f"cat {folder}/spec.json >/dev/null; echo =$(grep -rsl the-dummy-[s]ecret {folder})"
    assert run(queue.client, script)[1] != [""]
    assert run(admit(queue, "bob"), script, schedule={"after": ["earlier"]})[1] == [""]
    assert run(admit(queue, "bob"), script)[0].status == "failed"


def test_a_run_lists_a_submitted_run_that_has_a_secret(queue):
    earlier, _ = run(admit(queue, "carol"), "true", environment={"variables": {"WANDB_API_KEY": "the-dummy-secret"}})
    folder, submissions = queue.folder / "runs" / earlier.run, queue.folder / "runs/controller/submissions"
    search = f"grep -rsl the-dummy-[s]ecret . {submissions}/{earlier.run}.json"
    script = f"cd {folder}; echo =$(echo spec.*); echo =$({search})"
    assert run(admit(queue, "bob"), script, schedule={"after": [earlier.run]})[1] == ["spec.json", ""]


def test_a_listed_folder_that_cannot_be_listed_is_named(queue, tmp_path):
    isolation = {"read_paths": [str(tmp_path), str(tmp_path / "data")], "hidden_paths": [str(tmp_path / "project")]}
    (tmp_path / "data").mkdir()
    queue.client.set_policy({"isolation": isolation})
    bob = admit(queue, "bob")
    done, printed = run(bob, f"cd {tmp_path}; echo =$(echo *)")
    warned = [line for line in bob.read(done.run)[0].decode().splitlines() if "cannot be listed" in line]
    assert (printed, [f"{tmp_path}, in" in line for line in warned]) == (["*"], [True])


TASK = """
import os, ripieno, torch
from ripieno.data import digits

class T(ripieno.Task):
    def model(self):
        print("=executed by", os.environ["WHO"], "is the code of USER")
        return torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 10), torch.nn.LAYER())
    def data(self, split):
        return digits(split)
"""


def test_a_merge_does_not_take_another_users_code(queue):
    def start(user, name, layer, **verb):
        Path("task.py").write_text(TASK.replace("USER", user).replace("LAYER", layer))
        spec = {"task": "task:T", "tracking": {"enabled": False}, "environment": {"variables": {"WHO": user}}, **verb}
        client = admit(queue, user)
        return client.wait(client.submit(spec, name=name)), client.read(name)[0]

    assert start("carol", "source", "Tanh", train={"workers": 1, "epochs": 1})[0].status == "done"
    assert start("carol", "other", "Tanh", train={"workers": 1, "epochs": 2})[0].status == "done"
    merge = {"workers": 1, "sources": ["run:source", "run:other"], "method": "ensemble"}
    refused, log = start("bob", "bobs", "ReLU", merge=merge)
    assert (refused.status, b"the code of carol" in log) == ("failed", False)
    assert b"model.safetensors" in log


def test_a_home_lasts_for_its_user_and_a_temporary_folder_for_its_run(queue):
    script = "echo =$(cat ~/cache $TMPDIR/note 2>/dev/null); echo =$TMPDIR; echo kept >~/cache; echo no >$TMPDIR/note"
    found = [run(admit(queue, user), script)[1] for user in ("dora", "dora", "emil")]
    assert [content for content, _ in found] == ["", "kept", ""]
    wait_for(lambda: not any(Path(folder).exists() for _, folder in found))


def test_a_run_cannot_signal_the_controller(queue):
    if find_version() < SIGNAL_VERSION:
        pytest.skip("needs Linux 6.12")
    script = f"kill -0 $$; kill -0 {queue.controller.pid} || echo =refused"
    assert run(admit(queue, "bob"), script)[1] == ["refused"]


def test_operators_and_trusted_users_are_not_confined(queue):
    queue.client.set_policy({"isolation": {"trusted_users": ["tom"]}})
    for user in (queue.client, admit(queue, "olga", "operate"), admit(queue, "tom")):
        assert run(user, "echo =$TEAM_PASSWORD $HOME")[1] == [f"dummy {queue.folder}"]


def test_an_operators_resume_leaves_a_users_run_confined(queue):
    failed, _ = run(admit(queue, "bob"), "echo =${TEAM_PASSWORD:-none}; exit 1")
    queue.client.wait(queue.client.resume(failed.run).run)
    assert queue.client.read(failed.run)[0].count(b") =none") == 2


def test_a_missing_listed_path_is_named_and_opens_nothing(queue, tmp_path):
    queue.client.set_policy({"isolation": {"write_paths": [str(tmp_path / "missing")]}})
    bob = admit(queue, "bob")
    done, printed = run(bob, f"mkdir {tmp_path}/missing || echo =refused")
    assert (printed, b"isolation.write_paths" in bob.read(done.run)[0]) == (["refused"], True)


@pytest.mark.parametrize("place", ["link", "$RIPIENO_CHECKPOINT_DIR/link", "$RIPIENO_CHECKPOINT_DIR/../tracking.log"])
def test_a_link_out_of_a_runs_folder_hands_out_nothing(queue, tmp_path, place):
    bob, secret = admit(queue, "bob"), tmp_path / "secret"
    secret.write_text("the-dummy-secret")
    done, _ = run(bob, f"ln -s {secret} {place}")
    assert done.status == "done", done.why
    with suppress(Refused):
        bob.download(done.run, tmp_path / "downloaded")
    files = filter(Path.is_file, tmp_path.glob("downloaded/**/*"))
    assert not any(b"the-dummy-secret" in file.read_bytes() for file in files)
    if place != "link":
        with pytest.raises(Refused, match="symbolic link"):
            bob.download(done.run, tmp_path / "downloaded")


def test_the_log_of_a_ray_job_is_not_read_through_a_link(tmp_path):
    (tmp_path / "secret").write_text("dummy\n")
    (tmp_path / "output.log").symlink_to("secret")
    assert JobLogReader(tmp_path).read() == ""


def test_a_revoked_users_run_waits_until_access_is_granted_again(queue):
    queue.client.set_maintenance("hold")
    name = submit(admit(queue, "rita"), "echo =${TEAM_PASSWORD:-none}")
    queue.client.dismiss("rita")
    queue.client.set_maintenance("")
    wait_for(lambda: "revoked" in queue.client.run(name).why, lambda: queue.client.run(name))
    assert queue.client.run(name).status == "waiting"
    assert admit(queue, "rita").wait(name).status == "done"
    assert b") =none" in queue.client.read(name)[0]


@pytest.mark.parametrize(
    ("spec", "setting"),
    [({"storage": "/var/backups"}, "isolation.write_paths"), ({"environment": {"image": "mine"}}, "isolation.images")],
)
def test_what_confinement_would_fail_is_refused_at_submission(queue, spec, setting):
    with pytest.raises(Refused, match=setting):
        submit(admit(queue, "bob"), "true", **spec)


def test_a_run_logs_to_the_controllers_earlier_store(queue):
    script = 'python -c \'import mlflow; mlflow.log_metric("answer", 42); mlflow.log_text("text", "note.txt")\''
    done, _ = run(admit(queue, "bob"), script, tracking={"experiment": "earlier"})
    assert done.status == "done", done.why
    store = MlflowClient(f"sqlite:///{queue.folder}/mlflow.db")
    runs = store.search_runs([store.get_experiment_by_name("earlier").experiment_id])
    assert [each.data.metrics.get("answer") for each in runs] == [42, None]
    assert "note.txt" in [file.path for file in store.list_artifacts(runs[0].info.run_id)]
