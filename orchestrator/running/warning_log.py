"""Logging of a strategy's warnings, which pure code can only collect."""

from __future__ import annotations

import structlog

from ripieno.orchestrator.core.interfaces import Strategy
from ripieno.orchestrator.core.records import Actions, EventBatch
from ripieno.orchestrator.verbs.registry import Verb

_log = structlog.get_logger(__name__)


class WarningLog:
    """An observer that logs each new warning of the strategy once."""

    def __init__(self, verb: Verb, strategy: Strategy) -> None:
        self._verb, self._strategy = verb, strategy
        self._logged = set(verb.warnings(strategy))

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        for warning in self._verb.warnings(self._strategy):
            if warning not in self._logged:
                self._logged.add(warning)
                _log.warning("training_warning", message=warning)
