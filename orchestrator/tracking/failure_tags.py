"""The MLflow tags that say why a run or trial failed. Unlike artifacts, tags can be removed on every server."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from ripieno.cluster.text_sanitizing import redact, sanitize_text
from ripieno.orchestrator.engine.storage.stdout_log_files import read_last_lines

CAUSE = "ripieno.cause"
DETAILS = "ripieno.failure"
LOG_TAIL = "ripieno.log_tail"
FAILED_TRIALS = "ripieno.failed_trials"
FAILURE_TAGS = (CAUSE, DETAILS, LOG_TAIL, FAILED_TRIALS)

TAG_LENGTH = 4900
CAUSE_LENGTH = 1000
TRIAL_CAUSE_LENGTH = 200
LISTED_TRIALS = 20
SEARCHED_BYTES = 1 << 18
_LINE = re.compile(r"\S+ \S+ \((?P<source>[^)]*)\) (?P<text>.*)")


def make_failure_tags(folder: Path, cause: str, details: str = "") -> dict[str, str]:
    """Return the tags of a failed run, without secrets. `details` is its whole report, with the traceback."""
    tags = {
        CAUSE: sanitize_text(redact(cause), CAUSE_LENGTH),
        DETAILS: "" if details == cause and len(cause) <= CAUSE_LENGTH else _keep_end([details]),
        LOG_TAIL: _keep_end(read_last_lines(folder, SEARCHED_BYTES)),
    }
    return {name: text for name, text in tags.items() if text}


def tag_failed_trials(causes: Mapping[int, str]) -> dict[str, str]:
    """Return a search's tag with the first of its trials' causes, which are "" for those that did not fail."""
    failed = [(number, cause) for number, cause in causes.items() if cause]
    lines = [
        f"trial {number}: {sanitize_text(redact(cause), TRIAL_CAUSE_LENGTH)}"
        for number, cause in failed[:LISTED_TRIALS]
    ]
    if len(failed) > LISTED_TRIALS:
        lines.append(f"and {len(failed) - LISTED_TRIALS:,} more in results/trials.arrow")
    return {FAILED_TRIALS: "\n".join(lines)} if lines else {}


def read_trial_tail(folder: Path, trial: str) -> str:
    """Return the recent output of a trial such as "trial 3": a command's lines, or a function's traceback."""
    return _keep_end(_select_trial_lines(read_last_lines(folder, SEARCHED_BYTES), trial))


def _select_trial_lines(lines: Iterable[str], trial: str) -> Iterator[str]:
    failed_source = None
    for line in filter(None, map(_LINE.match, lines)):
        text = line["text"]
        if text.startswith((f"[{trial}]", f"[{trial},")):
            yield text
        elif text == f"{trial} failed:":
            failed_source = line["source"]
        elif line["source"] == failed_source:
            yield text
            if not text.startswith((" ", "Traceback")):
                failed_source = None


def _keep_end(lines: Iterable[str]) -> str:
    text = redact("\n".join(lines))  # before the cut, which could split a secret
    return sanitize_text(text[-TAG_LENGTH:])[-TAG_LENGTH:]
