"""The pytest plug-in that runs a selection of tests, and records their outcomes."""

import os
from collections import Counter
from functools import cache
from pathlib import Path
from zlib import crc32

import pytest

from tests.ci.records import OUTCOMES, read_lines, read_results


def parse_turn(text):
    number, count = map(int, text.split("/"))
    if not 1 <= number <= count:
        raise ValueError(text)
    return number, count


@cache
def read_selection(file):
    """Return the position of each file of a selection, and the IDs of its tests."""
    tests = read_lines(file)
    files = dict.fromkeys(test.partition("::")[0] for test in tests)
    return {name: position for position, name in enumerate(files)}, set(tests)


def pytest_addoption(parser):
    parser.addoption("--selection", metavar="FILE", help="run only the tests whose IDs are in this file, in its order")
    parser.addoption("--turn", type=parse_turn, metavar="I/N", help="run one of N parts of the tests")
    parser.addoption("--no-skips", action="store_true", help="fail if a test is skipped")
    parser.addoption(
        "--not-passed", action="store_true", help=f"deselect the tests that passed according to {OUTCOMES}"
    )


def pytest_configure(config):
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(Recorder())


def pytest_ignore_collect(collection_path, config):
    if config.option.selection and collection_path.is_file():
        files, _ = read_selection(config.option.selection)
        return os.path.relpath(collection_path, config.rootpath) not in files or None
    return None


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    kept = [*items]
    if config.option.selection:
        files, tests = read_selection(config.option.selection)
        kept = [item for item in kept if item.nodeid in tests]
        kept.sort(key=lambda item: files[item.nodeid.partition("::")[0]])
    if config.option.turn:
        number, count = config.option.turn
        kept = [item for item in kept if crc32(item.nodeid.encode()) % count == number - 1]
    if config.option.not_passed:
        passed = {test for test, result in read_results().items() if result.outcome == "passed"}
        kept = [item for item in kept if item.nodeid not in passed]
    config.hook.pytest_deselected(items=[*set(items).difference(kept)])
    items[:] = kept


class Recorder:
    """Appends each result as its test ends, so that a step that is cut off keeps those that it has."""

    def __init__(self):
        self.file = os.environ.get(OUTCOMES)
        self.seconds = Counter()
        self.has_skips = False

    def pytest_runtest_logreport(self, report):
        self.seconds[report.nodeid] += report.duration
        if report.when == "call" or not report.passed:
            self.record(report)

    def pytest_collectreport(self, report):
        if not report.passed:
            self.record(report)

    def record(self, report):
        self.has_skips |= report.skipped and not hasattr(report, "wasxfail")
        if self.file:
            with Path(self.file).open("a") as lines:
                lines.write(f"{report.outcome} {self.seconds[report.nodeid]:.2f} {report.nodeid}\n")

    def pytest_sessionfinish(self, session):
        option = session.config.option
        if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and (option.selection or option.turn):
            session.exitstatus = pytest.ExitCode.OK  # nothing is due; the final count notices a test that was
        if option.no_skips and self.has_skips:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED
