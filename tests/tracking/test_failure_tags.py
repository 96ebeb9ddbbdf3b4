"""The end of a log is found across its files, and a trial gets only its own lines."""

from ripieno.orchestrator.engine.storage.stdout_log_files import read_last_lines
from ripieno.orchestrator.tracking.failure_tags import read_trial_tail


def test_the_last_lines_are_whole_and_span_files(tmp_path):
    assert read_last_lines(tmp_path, 12) == []
    (tmp_path / "output.log").write_text("cut in two\none\n")
    (tmp_path / "output.1.log").write_text("two\n")
    assert read_last_lines(tmp_path, 12) == ["one", "two"]


def test_a_trial_has_only_its_own_lines(tmp_path):
    lines = ["(a) trial 2 failed:", "(b) [trial 1] own", "(a)   File", "(b) [trial 10] other", "(a) Error", "(a) next"]
    (tmp_path / "output.log").write_text("".join(f"2026-01-01 00:00:00 {line}\n" for line in lines))
    assert read_trial_tail(tmp_path, "trial 1") == "[trial 1] own"
    assert read_trial_tail(tmp_path, "trial 2") == "  File\nError"
