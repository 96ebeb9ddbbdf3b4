"""Shell completion, help examples, run lookup across state folders, and quiet output."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from typer.main import get_command

from ripieno import load
from ripieno.orchestrator.cli import app
from ripieno.orchestrator.cli.foreground_run import print_outcome, run_in_foreground
from ripieno.orchestrator.cli.help_examples import EXAMPLES
from ripieno.orchestrator.cli.run_inspection_commands import MAX_LISTED
from ripieno.orchestrator.cli.shared_options import _complete_run_name
from ripieno.orchestrator.engine.storage.run_lookup import list_state_folders, remember_state_folder
from ripieno.orchestrator.runtime.models.model_reference_resolution import SourceMissing
from tests.cli.test_commands import ripieno
from tests.cli.test_run_listing import make, make_outcome
from tests.support.message_assertions import Mentions
from tests.support.recorded_events import make_spec


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A user's state, and a folder to begin from."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "here")
    return tmp_path


def commands(group: Any, prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, command in group.commands.items():
        yield f"{prefix}{name}", command
        if hasattr(command, "commands"):
            yield from commands(command, f"{prefix}{name} ")


COMMANDS = dict(commands(get_command(app)))


@pytest.mark.parametrize("name", COMMANDS)
def test_each_commands_example_parses(name: str) -> None:
    command = COMMANDS[name]
    if name in EXAMPLES:
        assert command.epilog == f"Example: ripieno {name} {EXAMPLES[name]}"
        command.make_context(name, shlex.split(EXAMPLES[name].partition(">")[0]))
    else:
        assert hasattr(command, "commands")


def test_a_run_is_found_from_any_folder(home: Path) -> None:
    make(home / "project" / "runs", "r-7f3", started_s=1.7e9)
    assert "no runs in runs" in ripieno("show", "r-7f3")[2]
    remember_state_folder(home / "gone")
    remember_state_folder(home / "project" / "runs")
    assert list_state_folders() == [home / "project" / "runs"]
    for name in ("r-7", "last"):
        assert ripieno("show", name)[1].startswith("stopped  r-7f3")
    with pytest.raises(SourceMissing):  # Python finds the run too; it has no model
        load("r-7")
    assert f"ripieno list --state {home}/project/runs" in ripieno("list")[1]
    assert ripieno("show", "r-7f3", "--state", "other") == (2, "", Mentions("no runs … other"))


def test_the_newest_runs_are_listed_and_the_others_counted(home: Path) -> None:
    for number in range(MAX_LISTED + 2):
        make(home / "here" / "runs", f"r-{number:04}", started_s=1.7e9 + number)
    listed = ripieno("list")[1]
    assert f"r-{MAX_LISTED + 1:04}" in listed
    assert "r-0001" not in listed
    assert ("2 more" in listed, "--all" in listed) == (True, True)
    assert "r-0000" in ripieno("list", "--all")[1]
    assert len(ripieno("list", "--json")[1].splitlines()) == MAX_LISTED + 2


def test_a_local_run_is_preferred_to_those_in_other_state_folders(home: Path) -> None:
    for place in ("project", "here"):
        make(home / place / "runs", f"r-7-{place}", started_s=1.7e9)
    remember_state_folder(home / "project" / "runs")
    assert "r-7-here" in ripieno("show", "r-7")[1]
    assert _complete_run_name("r") == ["r-7-here"]
    assert _complete_run_name("") == ["last", "r-7-here"]


def test_a_quiet_run_prints_its_name_alone(home: Path, capsys: pytest.CaptureFixture[str]) -> None:
    outcome = make_outcome(home / "r-7f3")
    assert run_in_foreground(make_spec(), lambda observers, stop: outcome, show="quiet") is outcome
    print_outcome(outcome, "quiet")
    assert capsys.readouterr() == ("r-7f3\n", "")


@pytest.mark.parametrize("name", ["", "run", "merge", "show", "controller", "site", "site join"])
def test_help_shows_no_value_after_a_switch(name: str) -> None:
    code, output, _ = ripieno(*name.split(), "--help")
    assert (code, "--help" in output, "bool" in output) == (0, True, False)


def test_help_lists_the_everyday_commands_first_and_every_command_in_a_panel() -> None:
    shown = {name: command for name, command in COMMANDS.items() if " " not in name and not command.hidden}
    assert [name for name, command in shown.items() if not isinstance(command.rich_help_panel, str)] == []
    listed = re.findall(r"^│ ([a-z][\w-]*)  ", ripieno("--help")[1], re.MULTILINE)
    assert listed == [*shown]
    assert listed[:8] == ["new", "run", "list", "show", "ui", "resume", "predict", "export"]
