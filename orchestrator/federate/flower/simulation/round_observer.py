"""The rounds, global weights and metrics of a running ServerApp.

A ServerApp returns nothing, and its `Grid` sees neither the last aggregate nor the results of `evaluate_fn`. They are
therefore read from the calls of the public methods of Flower's `Strategy` and `Server`, which have no callbacks. That
covers subclasses, wrappers and workflows. A server with its own loop is followed by its messages instead.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from numbers import Real
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, MessageType
from flwr.common import Parameters
from flwr.server import ClientManager, Server
from flwr.server.strategy import Strategy as LegacyStrategy
from flwr.serverapp.strategy import Result, Strategy, strategy_utils

from ripieno.orchestrator.federate.flower.simulation.method_hooks import Call, MethodHooks, hook_function
from ripieno.orchestrator.federate.flower.simulation.reports import Report
from ripieno.orchestrator.federate.flower.strategy.project_rounds import CLIENTS, SERVER, TRAIN
from ripieno.trainers.tasks.flower.npy_encoding import decode_npy

ROUND_STARTS = ("configure_train", "configure_fit")
METRIC_PREFIXES = {"aggregate_train": TRAIN, "aggregate_fit": TRAIN, "aggregate_evaluate": CLIENTS, "evaluate": SERVER}
STEPS = (*ROUND_STARTS, "configure_evaluate", *METRIC_PREFIXES)

NUMERIC_KINDS = "biuf"
MAX_METRICS = 200  # per round
MAX_WAIT_S = 600  # a server may wait this long for clients, and then go on without them


class RoundObserver:
    """Reports the state before the first round, after each round, and at the end.

    Args:
        send: Takes each report. The server waits until it returns.
        require_nodes: Takes the number of clients that the server is about to wait for.
    """

    def __init__(self, send: Callable[[Report], None], require_nodes: Callable[[int], None]) -> None:
        self._send = send
        self._require_nodes = require_nodes
        self._round = 0  # counts on through several strategies
        self._server_round = 0  # the present strategy's own count
        self._total_rounds = 0
        self._is_reported = False
        self._follows_messages = True  # until a strategy starts a round
        self._is_in_step = False  # the calls of a base class or a wrapped strategy are not results
        self._step_hooks: list[MethodHooks] = []
        self._results: list[Any] = []  # `start` collects the metrics of `evaluate_fn` in a `Result`
        self._strategies: dict[str, None] = {}
        self._weights: Any = None
        self._metrics: dict[str, float] = {}

    def install(self) -> None:
        """Observe the main thread for the rest of the process's life. Call it before the project is imported."""
        self._step_hooks = [MethodHooks(base, STEPS, self._run_step) for base in (Strategy, LegacyStrategy)]
        MethodHooks(Strategy, ["start"], self._run_loop)
        MethodHooks(Server, ["fit"], self._run_loop)
        MethodHooks(Result, ["__init__"], self._create_result)
        MethodHooks(ClientManager, ["wait_for"], self._wait_for_clients)
        sample_nodes = strategy_utils.sample_nodes
        hooked = hook_function("sample_nodes", sample_nodes, self._sample_nodes)
        for name, module in sys.modules.copy().items():  # Flower's strategies import it by name
            if name.startswith("flwr.") and vars(module).get("sample_nodes") is sample_nodes:
                vars(module)["sample_nodes"] = hooked

    def finish(self) -> None:
        """Report the end of the ServerApp."""
        if self._round:
            self._end_round()
        self._report(is_finished=True)

    def note_messages(self, messages: Sequence[Any]) -> None:
        """Take training messages as the start of a round, and arrays that all messages have as the global model."""
        if not self._follows_messages:
            return
        kinds = {message.metadata.message_type.partition(".")[0] for message in messages}
        is_broadcast = len(messages) > 1
        if is_broadcast and kinds in ({MessageType.TRAIN}, {MessageType.EVALUATE}):
            self._note_weights(_find_common_arrays(messages))
        if MessageType.TRAIN in kinds:
            if is_broadcast:
                self._begin_round(self._server_round + 1)
            self._weights = None  # unknown until the server sends the result

    def _begin_round(self, server_round: int) -> None:
        self._end_round()
        self._round += 1
        self._server_round = server_round
        self._is_reported = False

    def _wait_for_clients(self, call: Call) -> Any:
        given = call.bind()
        if given.get("timeout") is None or given["timeout"] > MAX_WAIT_S:
            self._require_nodes(given.get("num_clients", 0))
        return call.run()

    def _sample_nodes(self, call: Call) -> Any:
        given = call.bind()
        self._require_nodes(max(given.get("min_available_nodes", 0), given.get("sample_size", 0)))
        return call.run()

    def _create_result(self, call: Call) -> None:
        call.run()
        if not self._is_in_step:
            self._results.append(call.args[0])

    def _run_loop(self, call: Call) -> Any:
        if self._is_in_step:
            return call.run()
        for hooks in self._step_hooks:
            hooks.refresh()
        self._results = []
        self._server_round = 0
        if isinstance(rounds := call.bind().get("num_rounds"), int):
            self._total_rounds = self._round + rounds
        if (value := call.run()) is not None:
            owner = call.args[0]
            self._note_weights(owner.parameters if isinstance(owner, Server) else getattr(value, "arrays", None))
            self._end_round()
            self._results = []
        return value

    def _run_step(self, call: Call) -> Any:
        if self._is_in_step:
            return call.run()
        self._begin_step(call)
        self._is_in_step = True
        try:
            value = call.run()
        finally:
            self._is_in_step = False
        if prefix := METRIC_PREFIXES.get(call.name):
            first, metrics = value[:2] if isinstance(value, tuple) and len(value) > 1 else (None, value)
            self._note_metrics(prefix, metrics)
            if prefix == TRAIN:
                self._note_weights(first)
            else:
                self._note_metrics(prefix, {"loss": first})
        return value

    def _begin_step(self, call: Call) -> None:
        name = call.name
        strategy, *arguments = (*call.args, *call.kwargs.values())  # a subclass may have renamed them
        self._strategies[f"{type(strategy).__module__}.{type(strategy).__qualname__}"] = None
        number = next((argument for argument in arguments if isinstance(argument, int)), self._server_round + 1)
        if name in ROUND_STARTS:
            self._follows_messages = False
            if self._weights is None:
                self._note_weights(*arguments)
            if number != self._server_round or self._is_reported or not self._round:
                self._begin_round(number)
        elif not name.startswith("aggregate"):
            self._note_weights(*arguments)  # a custom server may have changed the strategy's aggregate
        elif isinstance(strategy, LegacyStrategy) and call.caller.startswith("flwr."):  # a project's own order stays
            _sort_results(arguments)

    def _note_weights(self, *candidates: Any) -> None:
        for value in candidates:
            if (isinstance(value, Parameters) and value.tensors) or (isinstance(value, ArrayRecord) and value):
                self._weights = value
                return

    def _note_metrics(self, prefix: str, metrics: object) -> None:
        for name, value in metrics.items() if isinstance(metrics, Mapping) else ():
            number = value.item() if getattr(value, "shape", None) == () and hasattr(value, "item") else value
            if isinstance(number, Real) and len(self._metrics) < MAX_METRICS:
                self._metrics[prefix + str(name).removeprefix(prefix)] = float(number)

    def _end_round(self) -> None:
        if self._is_reported:
            return
        for result in self._results:
            self._note_metrics(SERVER, result.evaluate_metrics_serverapp.get(self._server_round))
        self._is_reported = True
        self._report(is_finished=False)

    def _report(self, *, is_finished: bool) -> None:
        arrays = _decode_weights(self._weights)
        strategies = ", ".join(self._strategies)
        self._send(Report(self._round, self._total_rounds, is_finished, arrays, self._metrics, strategies))
        self._metrics = {}


def _find_common_arrays(messages: Sequence[Any]) -> Any:
    """Return the one `ArrayRecord` that each message has, if they are all equal."""
    first, *others = ([*message.content.array_records.values()] for message in messages)
    return first[0] if len(first) == 1 and all(records == first for records in others) else None


def _sort_results(arguments: list[Any]) -> None:
    """Order the clients' results by node. Flower's `Server` takes them from a set, so its sums are not repeatable."""
    results: list[Any] = next((argument for argument in arguments if isinstance(argument, list)), [])
    results.sort(key=lambda result: getattr(result[0], "node_id", 0))


def _decode_weights(weights: Any) -> dict[str, Any]:
    if isinstance(weights, Parameters):
        return {str(number): _decode_array(data) for number, data in enumerate(weights.tensors)}
    return {name: _decode_named(array) for name, array in (weights or {}).items()}


def _decode_named(array: Any) -> Any:
    """Decode an `Array`, whose data may also be its bare elements."""
    with suppress(TypeError, ValueError):
        if np.dtype(array.dtype).kind in NUMERIC_KINDS:
            return np.frombuffer(array.data, array.dtype).reshape(array.shape).copy()
    return _decode_array(array.data)


def _decode_array(data: bytes) -> Any:
    """Return a numeric array, or else the bytes themselves, such as those of a tree model."""
    with suppress(ValueError, EOFError, OSError):
        array = decode_npy(data)
        if array.dtype.kind in NUMERIC_KINDS:
            return array
    return np.frombuffer(data, np.uint8).copy()
