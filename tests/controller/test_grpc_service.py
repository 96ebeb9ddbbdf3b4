"""The controller's gRPC service, called by users and by an engine."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import ExitStack, nullcontext
from hashlib import sha256
from pathlib import Path
from threading import Event

import pytest
from msgspec import structs

from ripieno.cluster.runtime_environment import ENGINE_VARIABLE
from ripieno.orchestrator.cli.doctor_command import Finding, run_checks
from ripieno.orchestrator.controller import prometheus_metrics
from ripieno.orchestrator.controller.admission_control import AdmissionRules
from ripieno.orchestrator.controller.engine_processes import get_log_path
from ripieno.orchestrator.controller.grpc_service import ServiceSettings, serve_rpcs
from ripieno.orchestrator.controller.heartbeats import Heartbeats
from ripieno.orchestrator.controller.resource_request import RunResources
from ripieno.orchestrator.controller.run_queue import Queue
from ripieno.orchestrator.controller.uploaded_code_store import PackageInvalid, Packages
from ripieno.orchestrator.controller.usage_and_quotas import Limits
from ripieno.orchestrator.engine.core.messages import Actions, EventBatch, Row
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.storage.user_code_archive import FolderTooLarge, pack_folder
from ripieno.orchestrator.records.summary.run_outcome_file import save_outcome
from ripieno.orchestrator.runs.client.controller_client import Client
from ripieno.orchestrator.runs.client.credentials_file import FILE, VARIABLE, Access, ControllerUnreachable
from ripieno.orchestrator.runs.client.errors import Refused
from ripieno.orchestrator.runs.lifecycle.controller_heartbeat import send_heartbeats
from ripieno.orchestrator.runs.lifecycle.stop_signal import NeverStop
from ripieno.orchestrator.runtime.result_files.run_id_file import save_identity
from ripieno.orchestrator.spec import Spec, SpecInvalid
from ripieno.protos import controller_pb2 as pb
from tests.cli.test_run_listing import DONE, append, make, make_outcome
from tests.support.remote_worker import wait_until
from tests.support.tracked_runs import started

DIGITS = {"task": "tests.support.digits_task:Digits", "train": {"workers": {"min": 1, "max": 4}}}


class Controlled:
    """A state folder whose service can be started and stopped."""

    def __init__(self, state: Path) -> None:
        self.queue, self.beats = Queue(state), Heartbeats()
        self.client, self._cleanup = Client(state), ExitStack()

    def comes(self) -> None:
        self._cleanup.enter_context(
            serve_rpcs(
                self.queue,
                self.beats,
                ServiceSettings("127.0.0.1:0", AdmissionRules({"CPU": 4}), "http://mlflow"),
                self.queue.folder / FILE,
            )
        )

    def goes(self) -> None:
        self._cleanup.close()


@pytest.fixture
def controlled(tmp_path: Path) -> Iterator[Controlled]:
    controlled = Controlled(tmp_path / "runs")
    controlled.comes()
    yield controlled
    controlled.goes()


def test_a_run_is_submitted_described_changed_and_read(controlled: Controlled) -> None:
    client = controlled.client
    assert client.submit(DIGITS, name="a", overrides=["schedule.priority=2"]) == "a"
    assert client.submit(DIGITS, name="a", overrides=["schedule.priority=2"]) == "a", "submitting is idempotent"
    client.submit({**DIGITS, "tracking": {"uri": "sqlite:///mine.db"}}, name="b")
    assert [controlled.queue.get(run).spec["tracking"]["uri"] for run in "ab"] == ["http://mlflow", "sqlite:///mine.db"]
    controlled.queue.change("b", status="done")
    assert [run.run for run in client.runs()] == ["a"]
    assert client.priority("a", -3).priority == -3
    controlled.beats.record(pb.Progress(run="a", done=1.5, total=3, unit="epochs", present=2, workers=2))
    run = client.run("a")
    assert (run.status, run.done, run.total, run.unit, run.workers) == ("waiting", 1.5, 3.0, "epochs", 2)
    get_log_path(controlled.queue.folder, "a").write_text("it has said so")
    text, info = client.read("a", 7)
    assert (text, info.done, run.spec["task"]) == (b"said so", 1.5, DIGITS["task"])
    client.pause("a")
    assert controlled.queue.get("a").wish == "pause"
    folder = make(controlled.queue.state, "b", started_s=0.0)
    append(RunFolder(folder), DONE)
    save_outcome(make_outcome(folder))
    assert client.run("b").outcome == make_outcome(folder)
    assert [(run.run, run.outcome is None) for run in client.runs(over=9)] == [("a", True), ("b", False)]
    controlled.beats.record(pb.Progress(run="a", frame=b"\x80"))
    with pytest.raises(Refused, match="version of Ripieno"):
        client.run("a")


def test_an_invalid_submission_is_rejected_and_not_queued(
    controlled: Controlled, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = controlled.client
    with pytest.raises(SpecInvalid, match=r"train\.workers"):
        client.submit({**DIGITS, "train": {"workers": 0}})
    with pytest.raises(Refused, match="no run 'a'"):
        client.cancel("a")
    with pytest.raises(Refused, match=r"'\.\./a' .* run name"):
        client.submit(DIGITS, name="../a")
    (controlled.queue.state / "begun" / "journal").mkdir(parents=True)
    with pytest.raises(Refused, match=r"'begun'.* exists"):
        client.submit(DIGITS, name="begun")
    with monkeypatch.context() as older:
        older.setattr("ripieno.orchestrator.runs.client.grpc_connection.PROTOCOL", "0")
        with pytest.raises(Refused, match=r"version 0.* version 1"):
            client.runs()
    monkeypatch.setattr("ripieno.orchestrator.controller.admission_control.SPEC_BYTES", 50)
    with pytest.raises(Refused, match=r"bytes.* 50\b"):
        client.submit(DIGITS)
    assert not client.runs()


@pytest.mark.slow
def test_doctor_reports_who_can_access_a_controller(controlled: Controlled, monkeypatch: pytest.MonkeyPatch) -> None:
    file = controlled.queue.folder / FILE
    monkeypatch.setenv(VARIABLE, str(file))

    def finding() -> Finding:
        return next(finding for finding in run_checks({}) if finding.what == "controller")

    assert re.fullmatch(r"127.0.0.1:\d+, .*local.*access file", finding().found)
    file.chmod(0o644)
    assert f"`chmod 600 {file}`" in finding().advice
    controlled.goes()
    assert "ripieno controller --local" in finding().advice


def test_rejected_requests_are_in_the_audit_log(controlled: Controlled, tmp_path: Path) -> None:
    controlled.client.admit("eve", "view").write(tmp_path / "eve")
    structs.replace(Access.read(tmp_path / "eve"), token="guessed").write(tmp_path / "somebody")
    for user, refused in (("eve", "eve .*view.*submit"), ("somebody", "token")):
        with pytest.raises(Refused, match=refused):
            Client(access=tmp_path / user).cancel("a")
    with controlled.queue.transaction() as connection:
        found = connection.exec_driver_sql("select user, asked, about, refused from audit where refused != ''").all()
        connection.exec_driver_sql("drop table users")
    assert [(row.asked, row.about) for row in found] == [("cancel", "a")] * 2
    assert (found[0].user, found[1].user.partition(":")[0]) == ("eve", "ipv4")
    with pytest.raises(Refused, match=r"queue.db.*no such table"):
        Client(access=tmp_path / "somebody").runs()


@pytest.mark.parametrize(
    ("rules", "refused"),
    [
        (AdmissionRules({"CPU": 4}), "5 CPUs.* has 4; 3 workers"),
        (AdmissionRules({"CPU": 4}, counts_cpus=False), ""),
        (AdmissionRules({"CPU": 0}), ""),
        (AdmissionRules({"CPU": 0}, grows_to={"CPU": 5}), ""),
        (
            AdmissionRules({"CPU": 2}, grows_to={"CPU": 4}),
            "5 CPUs.* grow to 4; 3 workers",
        ),
        (AdmissionRules({"GPU": 4}), "needs CPUs.* none"),
        (
            AdmissionRules({"CPU": 9}, Limits(quotas={"ann": 3})),
            "5 CPUs.*quota.*ann.* 3; 2 workers",
        ),
        (
            AdmissionRules({"CPU": 0}, Limits(quotas={"ann": 3})),
            "5 CPUs.*quota.*ann.* 3; 2 workers",
        ),
        (AdmissionRules({"CPU": 2}, Limits(quotas={"ann": 3}), counts_cpus=False), ""),
        (AdmissionRules({"CPU": 9}, tasks=["tests.support"]), ""),
        (
            AdmissionRules({"CPU": 9}, tasks=["tests.sup", "trainers"]),
            "tests.support.digits_task .*not allowed",
        ),
    ],
)
def test_a_run_that_could_never_start_is_rejected_with_what_would_fit(rules: AdmissionRules, refused: str) -> None:
    resources = RunResources("CPU", 0.5, 1.0, least=4, most=8)
    with pytest.raises(Refused, match=refused) if refused else nullcontext():
        rules.admit_run("tests.support.digits_task:Digits", resources, "ann")


@pytest.mark.parametrize(
    ("kind", "refused"),
    [
        ("GPU", "6 GPUs.* 4 in one node pool; 4 workers"),
        ("GPU A100", "6 A100 GPUs.* 2; 2 workers"),
        ("GPU zone=a", "zone=a.* none.* H100 GPUs and A100 GPUs"),
    ],
)
def test_a_request_for_a_scarce_type_or_label_is_answered_with_the_capacity(kind: str, refused: str) -> None:
    rules = AdmissionRules({"CPU": 9, "GPU": 0, "GPU H100": 4, "GPU A100": 2})
    with pytest.raises(Refused, match=refused):
        rules.admit_run("task:Task", RunResources(kind, 0.0, 1.0, least=6, most=6), "ann")


def test_a_worker_larger_than_any_node_is_rejected() -> None:
    rules = AdmissionRules({"CPU": 9, "GPU": 8}, largest_node={"CPU": 9, "GPU": 4})
    with pytest.raises(Refused, match="8 GPUs on one node"):
        rules.admit_run("task:Task", RunResources("GPU", 0.0, 8.0, least=1, most=1), "ann")
    rules.admit_run("task:Task", RunResources("GPU", 0.0, 4.0, least=2, most=2), "ann")
    rules.admit_run("task:Task", RunResources("GPU", 0.0, 8.0, least=1, most=1, hosts=2), "ann")


def test_a_run_on_gpus_needs_cpus_too() -> None:
    with pytest.raises(Refused, match=r"12 CPUs.* 9; 4 workers"):
        AdmissionRules({"CPU": 9, "GPU": 8}).admit_run(
            "task:Task", RunResources("GPU", 0.0, 1.0, least=6, most=6, cpus_each=2.0), "ann"
        )


def test_roles_limit_users_to_their_own_runs_until_access_is_revoked(
    controlled: Controlled, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "here")

    def connect_as(user: str, role: str, *projects: str) -> Client:
        controlled.client.admit(user, role, projects=projects).write(tmp_path / user)
        return Client(access=tmp_path / user)

    ann, ben, eve = connect_as("ann", "submit", "vision"), connect_as("ben", "submit"), connect_as("eve", "view")
    ann.submit(DIGITS, name="anns")
    assert eve.run("anns").user == "ann"
    ann.submit(DIGITS, name="for-vision", overrides=["schedule.project=vision"])
    assert [controlled.queue.get(run).account for run in ("anns", "for-vision")] == ["ann", "vision"]
    for member, own_project in ((ann, "vision"), (ben, "none")):
        with pytest.raises(Refused, match=f"'speech'.* {own_project}$"):
            member.submit(DIGITS, overrides=["schedule.project=speech"])
    with pytest.raises(Refused, match=r"eve .*view.*submit"):
        eve.pause("anns")
    for others in (lambda: ben.pause("anns"), lambda: ben.submit(DIGITS, name="anns")):
        with pytest.raises(Refused, match=r"anns .* ann.* ben "):
            others()
    with pytest.raises(Refused, match=r"ben .*submit.*operate"):
        ben.admit("ben", "operate")
    with pytest.raises(Refused, match="role 'king'"):
        controlled.client.admit("ben", "king")
    assert controlled.client.pause("anns").status == "waiting"
    controlled.client.dismiss("ann")
    with pytest.raises(Refused, match="token"):
        ann.runs()
    controlled.goes()
    controlled.comes()
    structs.replace(Access.read(tmp_path / "ben"), address=Access.read(controlled.queue.folder / FILE).address).write(
        tmp_path / "ben"
    )
    assert ben.runs(), "a restarted controller accepts the same users"
    assert (tmp_path / "ben").stat().st_mode & 0o077 == 0


def test_files_beside_a_spec_are_uploaded_to_a_remote_controller(
    controlled: Controlled, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ripieno.orchestrator.runs.client.controller_client.UPLOAD_CHUNK_BYTES", 100)
    home = tmp_path / "home"
    (home / "specs").mkdir(parents=True)
    (home / "specs" / "train.json").write_text(json.dumps(DIGITS))
    (home / "mine.py").write_text("ONE = 1\n")
    (home / ".secret").write_text("not sent")
    monkeypatch.chdir(home)
    controlled.client.admit("ann").write(tmp_path / "ann.json")
    ann = Client(access=tmp_path / "ann.json")
    for name in ("a", "b"):
        ann.submit("specs/train.json", name=name)
    first, second = controlled.queue.open()
    assert (first.cwd, first.folder) == (second.cwd, second.folder)
    sent = {str(path.relative_to(first.cwd)) for path in Path(first.cwd).rglob("*") if path.is_file()}
    assert sent == {"mine.py", "specs/train.json"}
    assert Path(first.folder) == Path(first.cwd) / "specs"
    monkeypatch.setattr("ripieno.orchestrator.engine.storage.user_code_archive.MAX_PACKAGE_BYTES", 10)
    with pytest.raises(FolderTooLarge, match=r"\.gitignore"):
        ann.submit("specs/train.json", name="c")


def test_an_upload_survives_a_controller_failover(tmp_path: Path) -> None:
    data = pack_folder(tmp_path)
    name = sha256(data).hexdigest()
    (tmp_path / f"{name}.new").mkdir()
    packages = Packages(tmp_path)
    packages.take(name, len(data), 0, data[:5])
    assert packages.find(name) is None
    assert packages.take(name, len(data), 5, data[5:]) == len(data)
    assert packages.find(name) == tmp_path / f"{name}.files"


def test_an_invalid_package_leaves_no_files(tmp_path: Path) -> None:
    packages = Packages(tmp_path / "packages")
    for name, data in (
        (sha256(b"other").hexdigest(), b"bytes"),
        (sha256(b"no zip").hexdigest(), b"no zip"),
        ("../x", b""),
    ):
        with pytest.raises(PackageInvalid):
            packages.take(name, len(data), 0, data)
    assert not [*tmp_path.rglob("*/*")]
    assert [packages.find(name) for name in ("", ".", "..", str(tmp_path))] == [None] * 4, (
        "paths outside the package folder are not found"
    )


@pytest.mark.slow
def test_an_engine_follows_directives_despite_controller_failures(
    controlled: Controlled, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(ENGINE_VARIABLE, str(controlled.queue.folder / FILE))
    spec, has = Spec.model_validate(DIGITS), list[int]()
    controlled.client.submit(DIGITS, name="a")
    spec = spec.model_copy(update={"state": str(controlled.queue.state)})
    folder = make(controlled.queue.state, "a", started_s=0.0)
    save_identity(folder, spec.tracking_uri(controlled.queue.state), "its id", until_s=2.0)
    with send_heartbeats(spec, NeverStop()) as (scaling, observers, stop, _):
        scaling(started("a"), spec, has.append)
        for observer in observers:
            observer.observe(EventBatch(5.0, ()), Actions(rows=[Row(1, {"loss": 0.5})]))
            observer.observe(EventBatch(9.0, ()), Actions())
        for workers in (4, 2):
            controlled.beats.order("a", workers)
            wait_until(lambda: controlled.beats.has_confirmed("a"))
            controlled.goes()
            with pytest.raises(ControllerUnreachable):
                controlled.client.runs()
            controlled.comes()
        assert not stop()
        interrupted = Event()
        stop.notify(interrupted.set)
        controlled.beats.stop("a")
        assert interrupted.wait(60)
        assert stop()
    assert has == [1, 4, 2]
    frame = controlled.client.run("a").frame
    assert frame is not None
    assert (frame.unit, controlled.client.runs()[0].frame) == ("epochs", None), "listings omit the curves"
    assert "epoch" in controlled.client.runs()[0].extent
    prometheus_metrics.ENGINES.latest = {
        **controlled.beats.get_latest(),
        "of another version": pb.Progress(frame=b"\x80"),
    }
    gauges = {family.name: family.samples for family in prometheus_metrics.ENGINES.collect()}
    for name, value in (("workers", 0), ("unrecorded_seconds", 3)):
        assert [(sample.labels, sample.value) for sample in gauges[f"ripieno_run_{name}"]] == [({"run": "a"}, value)]


def test_a_chain_reports_the_progress_of_its_current_stage(
    controlled: Controlled, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(ENGINE_VARIABLE, str(controlled.queue.folder / FILE))
    controlled.client.submit(DIGITS, name="a")
    spec = Spec.model_validate(DIGITS)
    with send_heartbeats(spec, NeverStop()) as (scaling, *_):
        scaling(started("a.1-train")._replace(parent="a"), spec, lambda workers: None)
        wait_until(lambda: controlled.client.run("a").unit == "epochs")
