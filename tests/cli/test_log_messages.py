"""Log events are sentences for people, and keep their names and fields for programs."""

import re

import pytest
import structlog

from ripieno.cluster.runtime_environment import ENGINE_VARIABLE
from ripieno.orchestrator.cli.log_config import log_to_stderr, log_unless_configured
from ripieno.orchestrator.cli.log_messages import ROUTINE_EVENTS, SENTENCES
from tests.support.fixed_costs import ROOT

log = structlog.get_logger()


@pytest.fixture(autouse=True)
def _reset_logging():
    structlog.reset_defaults()
    yield
    structlog.reset_defaults()


def test_every_event_has_a_sentence_or_its_own_message():
    files = [file for package in ("orchestrator", "cluster") for file in (ROOT / package).rglob("*.py")]
    source = "".join(file.read_text() for file in files if file.parent.name != "tracking")  # it has its own log file
    calls = re.findall(
        r'(?:log|logger\(\)|Warn\.\w+)\.(?:info|warning|error|exception|emit)\(\s*"(\w+)",?\s*(.*)', source
    )
    assert {event for event, fields in calls if "message=" not in fields} == {*SENTENCES, *ROUTINE_EVENTS}


def test_people_see_no_routine_events_and_every_field_of_a_warning(capsys):
    log_to_stderr("info", lambda: 75.0)
    log.info("worker_joined", worker="worker-0")
    log.warning("member_restarted", member="worker-1", reason="killed \x1b[2J", attempts=3)
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("[0:01:15] warning")
    assert all(part in line for part in ("member_restarted", "worker-1", "killed", "attempts 3"))
    assert not {"=", "\x1b", "{"} & set(line)


@pytest.mark.parametrize("submitted", [False, True])
def test_programs_get_names_and_fields(submitted, monkeypatch, capsys):
    if submitted:
        monkeypatch.setenv(ENGINE_VARIABLE, "access.json")
    log_to_stderr("info", structured=not submitted)
    log.info("worker_joined", worker="worker-0")
    assert "worker_joined worker=worker-0" in capsys.readouterr().err


def test_the_python_api_logs_like_the_command_unless_the_program_has_configured_logging(capsys):
    with log_unless_configured():
        log.info("worker_joined")
    assert (capsys.readouterr(), structlog.is_configured()) == (("", ""), False)
    with structlog.testing.capture_logs() as logs, log_unless_configured():
        log.info("worker_joined")
    assert len(logs) == 1


def test_color_can_be_disabled(monkeypatch, capsys):
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    for wanted in ("", "1"):
        monkeypatch.setenv("NO_COLOR", wanted)
        log_to_stderr("info", structured=True)
        log.info("worker_joined")
        assert ("\x1b[" in capsys.readouterr().err) is (not wanted)


def test_a_traceback_shows_no_local_variable(capsys):
    log_to_stderr("info", structured=True)
    password = "dummy-" + "secret"
    try:
        int(None, len(password))
    except TypeError:
        log.exception("run_error", run="a")
    output = capsys.readouterr().err
    assert ("TypeError" in output, password in output) == (True, False)
