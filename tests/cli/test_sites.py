"""`ripieno certs` and `ripieno site`."""

from __future__ import annotations

from pathlib import Path

from ripieno.cluster.certificates import load_server, load_site
from ripieno.orchestrator.engine.core.messages import Cause, Event, EventBatch, Joined, Left, Result
from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.engine.storage.rejected_connection_log import RejectionLog
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.spec import Spec
from tests.cli.test_commands import ripieno
from tests.cli.test_run_listing import append
from tests.support.message_assertions import Mentions


def test_certificates_are_created_once_and_sites_can_be_added(tmp_path: Path) -> None:
    folder = tmp_path / "authority"
    code, out, _ = ripieno("certs", "init", str(folder), "--host", "localhost", "--site", "north", "--site", "south")
    assert code == 0
    assert f"created {folder}/server" in out
    assert f"created {folder}/site-north" in out
    assert f"{folder}/ca-key.pem" in out
    code, out, _ = ripieno("certs", "init", str(folder), "--site", "west", "--days", "30")
    assert code == 0
    assert f"kept {folder}/server" in out
    assert load_server(folder / "server", "localhost").name == "localhost"
    valid_until = [load_site(folder / f"site-{site}").valid_until for site in ("north", "south", "west")]
    assert valid_until[2] < min(valid_until[:2])


def test_invalid_certificate_requests_exit_with_code_2(tmp_path: Path) -> None:
    code, _, err = ripieno("certs", "init", str(tmp_path / "new"), "--host", "localhost", "--site", "North")
    assert code == 2
    assert ("'North'" in err, "site name" in err) == (True, True)
    assert list(tmp_path.iterdir()) == []
    code, _, err = ripieno("certs", "init", str(tmp_path / "new"), "--host", "h", "--site", "a", "--days", "99999999")
    assert (code, err) == (2, Mentions("--days"))
    assert list(tmp_path.iterdir()) == []


def test_an_invalid_folder_exits_with_code_2(tmp_path: Path) -> None:
    (file := tmp_path / "file").write_text("mine")
    code, _, err = ripieno("certs", "init", str(file), "--host", "localhost", "--site", "north")
    assert code == 2
    assert f"{file} (File exists)" in err
    assert file.read_text() == "mine"


def test_a_site_that_cannot_join_prints_the_reason_and_exits_with_code_2(tmp_path: Path) -> None:
    folder = tmp_path / "authority"
    ripieno("certs", "init", str(folder), "--host", "localhost", "--site", "north")
    arguments = ["site", "join", "localhost:1", "--data", str(tmp_path), "--certificates"]
    code, _, err = ripieno(*arguments, str(folder / "server"))
    assert code == 2
    assert ("server/cert.pem" in err, "site certificate" in err) == (True, True)
    arguments += [str(folder / "site-north"), "--patience", "0.1"]
    for options in ((), ("--task", "a:B"), ("--trust-server", "--spec", "run.yaml")):
        code, _, err = ripieno(*arguments, *options)
        assert (code, "--spec" in err, "--trust-server" in err) == (2, True, True), err
    code, _, err = ripieno(*arguments, "--trust-server")
    assert code == 1
    assert ("localhost:1" in err, "0.1 s" in err) == (True, True)


def test_site_status_lists_connected_departed_and_missing_sites(tmp_path: Path) -> None:
    federate = {"workers": 3, "clients": "sites", "aggregation": "fedavg"}
    spec = Spec.model_validate({"task": "a:B", "federate": federate, "serve": {"sites": ["a", "b", "c"]}})
    files = RunFolder(tmp_path / "r-1")
    files.path.mkdir()
    files.spec.write_text("{}")
    answer = Result(3, 1, "a", {}, {}, 0.1, 2.0)
    events: list[Event] = [Joined("a"), Joined("b"), answer, Left("b", Cause.LOST_WORKER)]
    batches = [EventBatch(float(number), [event]) for number, event in enumerate(events)]
    append(files, Started("r-1", spec.model_dump(mode="json"), "", "", {}, 0, ""), *batches)
    rejections = RejectionLog(files.rejection_log)
    for peer, reason in (("a", "once"), ("192.0.2.7", "it shows no certificate"), ("c", "its certificate is old")):
        rejections(peer, reason)
    code, out, _ = ripieno("site", "status", "r-1", "--state", str(tmp_path))
    assert code == 0
    assert [line.split() for line in out.splitlines()[1:]] == [
        ["a", "here", "0.0", "s", "1", "2.0", "s"],
        ["b", "gone:", "lost", "worker", "3.0", "s"],
        ["c", "turned", "away:", "its", "certificate", "is", "old"],
        ["192.0.2.7", "turned", "away:", "it", "shows", "no", "certificate"],
    ]
