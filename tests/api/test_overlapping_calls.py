"""Calls from two threads, of which the later one outlasts the earlier, leave the process as it was."""

import gc
import os
from contextlib import ExitStack

import pytest
import structlog

from ripieno.cluster.runtime_environment import RunEnvironment
from ripieno.orchestrator.cli.log_config import log_unless_configured
from ripieno.orchestrator.runs.lifecycle.garbage_collection import collect_rarely
from ripieno.orchestrator.runtime.environment.environment_activation import deactivate_afterwards


@pytest.mark.parametrize(
    ("change", "read"), [(collect_rarely, gc.get_threshold), (log_unless_configured, structlog.is_configured)]
)
def test_a_setting_lasts_until_the_last_call_ends(change, read):
    structlog.reset_defaults()
    before = read()
    with ExitStack() as later:
        with change():
            changed = read()
            later.enter_context(change())
        assert read() == changed
    assert read() == before


@pytest.mark.parametrize("has_own", [False, True])
def test_a_finished_runs_environment_does_not_return(has_own):
    before = dict(os.environ)
    with ExitStack() as later:
        with deactivate_afterwards():
            RunEnvironment({"OF_RUN": "first"}, "", "", "first").activate()
            later.enter_context(deactivate_afterwards())
        assert "OF_RUN" not in os.environ
        if has_own:
            RunEnvironment({"OF_RUN": "second"}, "", "", "second").activate()
    assert dict(os.environ) == before
