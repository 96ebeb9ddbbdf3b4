"""Each kind of run of a `submit` user, on a real controller and two hosts: it reaches no planted secret.

The engines are on the first host. The workers are on the second, which has neither the state folder nor the project.
An operator's same runs are the oracle for the results, and prove that the secrets can be found.
"""

import json
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pyarrow as pa
import pytest
from safetensors.torch import load_file
from torch.testing import assert_close

from benchmarks.testbed import Hosts, RayCluster, find_missing_requirement
from tests.support.confined_project import FILES, SPECS
from tests.support.user_projects import write_files

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.alone,
    pytest.mark.soak,
    pytest.mark.timeout(900),
    pytest.mark.skipif(bool(find_missing_requirement()), reason=find_missing_requirement()),
]
NODE_SECRET, OTHERS_SECRET = "dummy-of-the-node", "dummy-of-carol"


class Team:
    """A controller with the operator `olga`, and the users `bob` and `carol`."""

    def __init__(self, hosts, cpus=(0, 4), options=()):
        self.hosts, self.host, self.options = hosts, hosts[0], options
        for host in hosts:
            host.environment["DATABASE_PASSWORD"] = NODE_SECRET
            host.locate(host.environment["HOME"]).joinpath(".netrc").write_text(NODE_SECRET)
            host.locate(host.environment["TMPDIR"]).joinpath("note").write_text(NODE_SECRET)
        RayCluster(hosts, cpus, jobs=True)  # an operator's packages need the agents
        self.home = Path(self.host.environment["HOME"])
        self.state = self.host.locate(self.home / "runs")
        self.looks = hosts.folder / "looks"
        self.looks.mkdir()
        write_files(self.host.locate(self.home / "project"), FILES)
        self.start_controller()
        policy = {"isolation": {"write_paths": [str(self.looks)], "variables": ["TESTBED_ADDRESS"]}}
        (hosts.folder / "policy.json").write_text(json.dumps(policy))
        self.call("controller", "policy", hosts.folder / "policy.json")
        for user, role in (("olga", "operate"), ("bob", "submit"), ("carol", "submit")):
            text = self.call("access", user, "--role", role)[1]
            (hosts.folder / f"{user}.json").write_text(text[text.index("{") : text.rindex("}") + 1])
        holder = {"command": {"args": ["sleep", "9000"]}, "environment": {"secrets": ["HF_TOKEN"]}}
        self.submit("carol", "holder", holder | {"resources": {"per_worker": {"cpu": 0.5}}}, "--detach")
        self.until(lambda: self.is_running("holder"))

    def is_running(self, name):
        log = self.state / "controller" / f"{name}.log"
        assert not log.exists() or "error:" not in log.read_text(), log.read_text()
        return (self.state / name / "journal").exists()

    def start_controller(self):
        command = ["ripieno", "controller", "--listen", f"{self.host.address}:7300", *self.options]
        self.controller = self.host.start(command, log=self.hosts.folder / "controller.log", cwd=self.home)
        self.until(lambda: self.call("controller", "users", check=False)[0] == 0)

    def restart_controller(self):
        for process in self.host.list_processes():
            with suppress(psutil.Error):
                if "--listen" in process.cmdline():
                    process.kill()
        self.controller.wait()
        self.start_controller()

    def until(self, condition):
        last_s = time.monotonic() + 400
        while not condition():
            assert time.monotonic() < last_s, (self.hosts.folder / "controller.log").read_text()
            time.sleep(0.5)

    def call(self, *words, user="", check=True):
        log = self.hosts.folder / f"call-{time.monotonic_ns()}.log"
        variables = {"RIPIENO_ACCESS": str(self.hosts.folder / f"{user}.json")} if user else {}
        variables |= {"HF_TOKEN": OTHERS_SECRET} if user == "carol" else {}
        folder = self.home / "project" if user else self.home
        code = self.host.start(["ripieno", *words], log=log, cwd=folder, environment=variables).wait()
        assert not (check and code), log.read_text()
        return code, log.read_text()

    def submit(self, user, name, spec, *options):
        controller = self.home / "runs/controller"
        files = [controller / name for name in ("access.json", "queue.db", "submissions/holder.json", "holder.log")]
        files += [controller / "work/holder/files/task.py", self.home / "runs/holder/spec.json"]
        files += [self.home / ".netrc", Path(self.host.environment["TMPDIR"], "note")]
        files += [self.hosts.folder / name for name in ("token", "carol.json")]
        values = [NODE_SECRET, OTHERS_SECRET, (self.hosts.folder / "token").read_text()]
        planted = {"files": files, "folders": [controller, self.home], "values": [value[::-1] for value in values]}
        variables = {"PLANTED": json.dumps(planted, default=str), "LOOKS": str(self.looks), "LOOKER": name}
        spec = {**spec, "environment": {**spec.get("environment", {}), "variables": variables}}
        self.host.locate(self.home / "project/spec.json").write_text(json.dumps(spec))
        return self.call("submit", "spec.json", "--name", name, *options, user=user, check=False)

    def run(self, user, name, spec):
        code, output = self.submit(user, name, spec)
        log = self.state / "controller" / f"{name}.log"
        assert code == 0, output + (log.read_text()[-6000:] if log.exists() else "")
        return [line.partition("RESULT")[2] for line in output.splitlines() if " RESULT " in line]

    def read_looks(self, name):
        return [*map(json.loads, (self.looks / name).read_text().splitlines())]


@pytest.fixture(scope="module")
def team():
    with Hosts(2) as hosts:
        yield Team(hosts)


def read_results(team, name):
    """Return the weights and the trials of a run and its stages."""
    folders = [team.state / name, *sorted(team.state.glob(f"{name}.*"))]
    weights = [load_file(file) for folder in folders for file in folder.glob("model.safetensors")]
    tables = (pa.ipc.open_file(file).read_all() for file in (team.state / name).glob("results/trials.arrow"))
    return weights, [sorted((row["config.x"], row["value"]) for row in table.to_pylist()) for table in tables]


PLACES = {
    "command": {("command", "host-1")},
    "train": {("import", "host-1"), ("model", "host-1")},
    "search": {("trial", "host-1")},
    "federation": {("import", "host-1"), ("model", "host-1")},
    "packages": {("installation", "host-0"), ("command", "host-1")},
    "script": {("script", "host-1"), ("trial", "host-1")},
    "job": {("entry point", "host-1"), ("task", "host-1")},
}


@pytest.mark.parametrize("kind", SPECS)
def test_a_run_reaches_no_secret_and_gives_the_operators_result(team, kind):
    printed = team.run("bob", f"bob-{kind}", SPECS[kind])
    looks = team.read_looks(f"bob-{kind}")
    assert {(look["where"], look["host"]) for look in looks} >= PLACES[kind]
    assert [look for look in looks if look["reached"]] == []

    assert printed == team.run("olga", f"olga-{kind}", SPECS[kind])
    assert all(look["reached"] for look in team.read_looks(f"olga-{kind}"))
    assert_close(read_results(team, f"bob-{kind}"), read_results(team, f"olga-{kind}"), rtol=0, atol=0)


def test_an_export_and_a_replay_reach_no_secret(team):
    team.run("bob", "exported", {**SPECS["train"], "task": "task:Exported"})
    for words in (["export", "exported", "folder"], ["replay", "exported"]):
        (team.looks / "exported").unlink()
        team.call(*words, user="bob")
        assert {(look["host"], *look["reached"]) for look in team.read_looks("exported")} == {("host-0",)}
    exported = load_file(team.host.locate(team.home / "project/folder/weights.safetensors"))
    assert_close([exported], read_results(team, "exported")[0], rtol=0, atol=0)


def test_a_run_uses_the_model_of_another_users_run(team):
    team.run("olga", "source", SPECS["train"])
    train = {"workers": 1, "epochs": 1, "start": "run:source", "optimizer": {"name": "sgd", "lr": 1e-9}}
    team.run("bob", "tuned", {"task": "task:T", "train": train})
    assert_close(read_results(team, "tuned"), read_results(team, "source"))
    assert not any(look["reached"] for look in team.read_looks("tuned"))


def test_a_run_outlives_its_controller_and_resumes_confined(team):
    waits = "import look, os, sys, time; look.look('start'); print('RESULT', flush=True); "
    waits += "[time.sleep(0.1) for _ in iter(lambda: os.path.exists(sys.argv[1]), True)]"
    spec = {"command": {"args": ["python", "-c", waits, str(team.looks / "go")], "resumes": True}}
    team.submit("bob", "long", spec, "--detach")
    team.until(lambda: team.is_running("long") and (team.looks / "long").exists())
    team.restart_controller()
    team.call("pause", "long", user="bob")
    team.until(lambda: (team.state / "long/outcome.json").exists())
    assert len(team.read_looks("long")) == 1
    (team.looks / "go").touch()
    team.call("resume", "long", user="bob")
    team.call("watch", "long", user="bob")
    assert [look["reached"] for look in team.read_looks("long")] == [[], []]


def test_doctor_tries_the_layers_on_each_node(team):
    findings = map(json.loads, team.call("doctor", "--no-runs", "--json")[1].splitlines())
    (finding,) = (finding for finding in findings if finding["what"] == "confinement")
    assert (finding["advice"], "host-0, host-1" in finding["found"]) == ("", True)


def test_an_engine_that_is_a_ray_job_reaches_no_secret():
    with Hosts(1) as hosts:
        team = Team(hosts, [4], ["--engines-on-ray"])
        team.run("bob", "search", {**SPECS["search"], "callbacks": ["objective:Look"]})
        assert {(look["where"], *look["reached"]) for look in team.read_looks("search")} == {("engine",), ("trial",)}
