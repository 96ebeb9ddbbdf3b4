"""The owner's side of steering: it checks an order against the run's journal, stores it, and awaits the answer."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

import msgspec

from ripieno.orchestrator.engine.core.messages import Answer, Order
from ripieno.orchestrator.engine.journal.engine_presence import has_engine
from ripieno.orchestrator.engine.storage.order_files import create_order, read_answer, read_orders, write_order
from ripieno.orchestrator.engine.storage.run_lookup import find_run_anywhere
from ripieno.orchestrator.errors import OrderRefused
from ripieno.orchestrator.records.stored_run_reader import RecordedRun, list_stage_folders, read_run
from ripieno.orchestrator.runs.replay.journal_replay import restore_stored_core
from ripieno.orchestrator.spec.search_section import MAX_TRIALS

POLL_S = 0.05
ANSWER_S = 30.0
"""Time for a running engine to answer. It does not while it starts, and NFS may hide a new file from it."""

FINISHED = "the search has finished. To add trials, start a new one with search.extends"

_VALUES: Mapping[str, tuple[Any, str]] = {
    "finish": (bool, "True or False"),
    "trials": (Annotated[int, msgspec.Meta(ge=1, le=MAX_TRIALS)], f"an integer from 1 to {MAX_TRIALS:,}"),
    "budget_s": (Annotated[float, msgspec.Meta(gt=0, le=1e9)], "a positive number of seconds"),
    "stop_trial": (Annotated[int, msgspec.Meta(ge=0)], "the number of a trial"),
    "add": (Annotated[dict[str, Any], msgspec.Meta(min_length=1)], 'values by parameter name, such as {"lr": 0.1}'),
}


def build_order(*, finish: bool, confirm: bool, **values: Any) -> Order:
    """Return the order for the arguments of `ripieno.steer`. Raises OrderRefused."""
    given: dict[Any, Any] = {kind: value for kind, value in values.items() if value is not None}
    if finish:
        given["finish"] = bool(confirm)
    elif not confirm:
        raise OrderRefused("only an order to finish can skip the confirmation. Add finish.")
    if len(given) != 1:
        found = " and ".join(given) or "none"
        raise OrderRefused(f"an order needs exactly one of {', '.join(_VALUES)}, but has {found}.")
    ((kind, value),) = given.items()
    value_type, expected = _VALUES[kind]
    try:
        plain = msgspec.json.decode(json.dumps(value, allow_nan=False, default=_convert_to_json), type=value_type)
        msgspec.msgpack.encode(plain)  # the journal must be able to hold it
    except TypeError, ValueError, OverflowError, msgspec.DecodeError:
        raise OrderRefused(f"{kind} is {value!r:.80}, but must be {expected}.") from None
    return create_order(kind, plain)


def format_options(order: Order) -> list[str]:
    """Return the options of `ripieno steer` that give this order."""
    if order.kind == "finish":
        return ["--finish"] if order.value else ["--finish", "--no-confirm"]
    return [f"--{order.kind.replace('_', '-')}={json.dumps(order.value)}"]


def send_order(name: str, state: Path, order: Order) -> str:
    """Give a search an order, and describe its effect.

    Raises:
        OrderRefused: The search cannot follow it, or belongs to another user.
        NoSuchRun: No run matches.
    """
    try:
        run = _find_search(find_run_anywhere(name, state))
        expected = _require_acceptance(run, _predict_answer(run, order))
        write_order(run.files, order)
    except PermissionError as error:
        raise OrderRefused(f"{name}: permission denied for {error.filename}. Only its owner can steer a run.") from None
    if answer := _await_answer(run, order):
        return _require_acceptance(run, answer)
    if has_engine(run.files):
        return f"{expected}\nThe search has not answered yet. The order is stored, and takes effect once it does."
    return f"{expected}\nThe search is not running. The order is stored, and takes effect when the search resumes."


def _convert_to_json(value: Any) -> Any:
    if isinstance(value, Mapping):
        return dict(value)
    if hasattr(value, "tolist"):  # NumPy and PyTorch
        return value.tolist()
    raise TypeError(value)


def _find_search(folder: Path) -> RecordedRun:
    """Return the run or, for a chain, the latest search that it has started."""
    for stage in reversed(list_stage_folders(folder)):
        if (run := read_run(stage)).spec.search is not None:
            return run
    raise OrderRefused(f"{folder.name} has started no search, and only a search can be steered.")


def _predict_answer(run: RecordedRun, order: Order) -> Answer:
    """Try the order on a copy of the run's state, so that a search without an engine can refuse it too."""
    core = restore_stored_core(run)
    if core.finished:
        return Answer(False, FINISHED)
    for earlier in read_orders(run.files, core.state.answers):
        core.apply_order(earlier)
    return core.apply_order(order)


def _await_answer(run: RecordedRun, order: Order) -> Answer | None:
    deadline_s = time.monotonic() + ANSWER_S
    while has_engine(run.files) and time.monotonic() < deadline_s:
        if answer := read_answer(run.files, order.id):
            return answer
        time.sleep(POLL_S)
    core = restore_stored_core(run)
    return core.state.answers.get(order.id, Answer(False, FINISHED) if core.finished else None)


def _require_acceptance(run: RecordedRun, answer: Answer) -> str:
    sentence = f"{run.files.run}: {answer.text}{'' if answer.text.endswith(('.', '?')) else '.'}"
    if not answer.is_accepted:
        raise OrderRefused(sentence)
    return sentence
