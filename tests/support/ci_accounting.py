"""The pytest plug-in with which `.ci/run` selects tests and records their outcomes, and its final count.

`python -m tests.support.ci_accounting SHARD` prints the count, and exits with 1 if a test failed or was left out.
"""

import os
import sys
from collections import Counter
from contextlib import redirect_stdout
from functools import cache
from io import StringIO
from math import gcd
from pathlib import Path
from zlib import crc32

import pytest

OUTCOMES = "RIPIENO_TEST_OUTCOMES"
"""Names a file with one line for each result: the outcome, a space and the test's ID."""

ROTATION = ".ci/rotation.txt"
MAIN_PATHS = ".ci/main_paths.txt"


def parse_shard(text):
    number, count = map(int, text.split("/"))
    if not 1 <= number <= count:
        raise ValueError(text)
    return number, count


def parse_turn(text):
    """Like `parse_shard`. In "*/N", each case has a turn of its own, for which I is None."""
    return (None, int(text[2:])) if text.startswith("*/") else parse_shard(text)


def read_entries(file):
    """Return the first word and the test's name of each line of ROTATION or MAIN_PATHS."""
    lines = file.read_text().splitlines() if file.exists() else []
    return [line.split(" ", 1) for line in lines if line and not line.startswith("#")]


@cache
def read_main_paths(root):
    return {name for _, name in read_entries(root / MAIN_PATHS)}


@cache
def read_rotation(root):
    """Return the turn, as (I, N), of each file, test function or case that ROTATION lists."""
    return {name: parse_turn(turn) for turn, name in read_entries(root / ROTATION)}


def list_names(item):
    """Return the names by which ROTATION and MAIN_PATHS can list a test, the most specific one first."""
    prefix = "soak " if item.get_closest_marker("soak") else ""
    return [prefix + name for name in (item.nodeid, item.nodeid.partition("[")[0], item.nodeid.partition("::")[0])]


def is_due(item, shard):
    """Return whether a test belongs to a shard.

    A main path is in every shard, and a test that ROTATION lists in every Nth. Any other is in exactly one if it is
    long, and else in every one.
    """
    if not read_main_paths(item.config.rootpath).isdisjoint(list_names(item)):
        return True
    number, count = shard
    rotation = read_rotation(item.config.rootpath)
    if listed := [rotation[name] for name in list_names(item) if name in rotation]:
        turn, period = listed[0]
        turn = turn or crc32(item.nodeid.encode())
        return (number - turn) % gcd(period, count) == 0
    return not item.get_closest_marker("soak") or crc32(item.nodeid.encode()) % count == number - 1


def read_outcomes():
    """Return each test's outcome. A failure outweighs a pass, and a pass outweighs a skip."""
    file = Path(os.environ[OUTCOMES])
    lines = [line.split(" ", 1) for line in file.read_text().splitlines()] if file.exists() else []
    return {test: outcome for kind in ("skipped", "passed", "failed") for outcome, test in lines if outcome == kind}


def pytest_addoption(parser):
    parser.addoption("--shard", type=parse_shard, default=(1, 1), metavar="I/N", help="run one shard of the long tests")
    parser.addoption("--no-skips", action="store_true", help="fail if a test is skipped")
    parser.addoption(
        "--not-passed", action="store_true", help=f"deselect the tests that passed according to {OUTCOMES}"
    )


def pytest_collection_modifyitems(config, items):
    outcomes = read_outcomes() if config.option.not_passed else {}
    dropped = {item for item in items if not is_due(item, config.option.shard) or outcomes.get(item.nodeid) == "passed"}
    config.hook.pytest_deselected(items=list(dropped))
    items[:] = [item for item in items if item not in dropped]


def pytest_sessionfinish(session):
    if hasattr(session.config, "workerinput"):
        return
    stats = session.config.pluginmanager.get_plugin("terminalreporter").stats
    if session.config.option.no_skips and stats.get("skipped"):
        session.exitstatus = pytest.ExitCode.TESTS_FAILED
    if file := os.environ.get(OUTCOMES):
        kinds = ("passed", "skipped", "failed", "error", "xfailed", "xpassed")
        with Path(file).open("a") as lines:
            lines.writelines(f"{report.outcome} {report.nodeid}\n" for kind in kinds for report in stats.get(kind, ()))


def main(shard):
    items = []

    class Collector:
        def pytest_collection_finish(self, session):
            items.extend(session.items)

    with redirect_stdout(StringIO()):
        status = pytest.main(["--collect-only", "-q", "-m", ""], [Collector()])
    outcomes = read_outcomes()
    found = {item.nodeid: outcomes.get(item.nodeid, "missing" if is_due(item, shard) else "later") for item in items}
    counts = Counter(found.values())
    for test in [test for test, outcome in found.items() if outcome == "missing"][:20]:
        print(f"did not run: {test}", file=sys.stderr)
    stale = read_rotation(Path.cwd()).keys() - {name for item in items for name in list_names(item)}
    for name in sorted(stale):
        print(f"{ROTATION} lists {name}, which is not a test; remove or rename that line", file=sys.stderr)
    passed = {name for item in items if found[item.nodeid] == "passed" for name in list_names(item)}
    uncovered = read_main_paths(Path.cwd()) - passed
    for name in sorted(uncovered):
        print(f"{MAIN_PATHS} lists {name}, but no such test passed", file=sys.stderr)
    print(
        f"of {len(found):,} tests, {counts['passed']:,} passed, {counts['failed']:,} failed, "
        f"{counts['skipped']:,} were skipped, {counts['missing']:,} were due but did not run, "
        f"and {counts['later']:,} long ones are in other shards"
    )
    return int(bool(status or counts["failed"] or counts["missing"] or stale or uncovered))


if __name__ == "__main__":
    sys.exit(main(parse_shard(sys.argv[1])))
