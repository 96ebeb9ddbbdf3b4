"""`ripieno.search`: a search over a function or command in one call."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

from ripieno.run_functions import run

if TYPE_CHECKING:
    import pyarrow as pa

    from ripieno.orchestrator.summary.run_outcome_types import Outcome


@dataclass(frozen=True, slots=True)
class SearchResult:
    """The result of a search.

    Attributes:
        best_config: The configuration of the best trial.
        best_value: Its value of the search's metric.
        trials: One row per trial, as in `results/trials.arrow`.
        outcome: The outcome of the run, with its name and folder.
    """

    best_config: dict[str, Any]
    best_value: float
    trials: pa.Table
    outcome: Outcome

    def __repr__(self) -> str:
        return f"SearchResult(run={self.outcome.run!r}, best_value={self.best_value}, best_config={self.best_config})"


def search(
    objective: Callable[[dict[str, Any]], Any] | str | Sequence[str],
    space: Mapping[str, Any],
    *,
    ray_address: str | None = None,
    **options: Any,
) -> SearchResult:
    """Search for the configuration with which a function or command does best.

    Args:
        objective: A function that takes a configuration and returns metrics, its name as `module:function`, or a
            command as a list of arguments. A function from a script or notebook, a closure or a partial is pickled with
            the values that it uses, and stored with the run.
        space: The range of each parameter, as in `search.space`.
        ray_address: As for `run`.
        **options: Other keys of the `search` section, such as `metric`, `trials`, `method` and `workers` (default: 1),
            and top-level keys of a spec, such as `resources`, `seed` and `tracking`.

    Returns:
        The best configuration and all trials.

    Raises:
        SpecInvalid: An option or the objective is invalid. Nothing was started.
        BadInput: The function cannot be pickled.
        RunFailed: No trial is usable, or more failed than `max_failed_trials` allows.
    """
    from ripieno.orchestrator.spec import Spec

    shared = {key: options.pop(key) for key in Spec.model_fields if key in options and key not in ("search", "command")}
    with TemporaryDirectory(prefix="ripieno-") as folder:
        if callable(objective):
            target: dict[str, Any] = {"objective": _pickle_function(objective, Path(folder))}
        else:
            target = {"objective": objective} if isinstance(objective, str) else {"command": list(objective)}
        section = {"workers": 1, **options, **target, "space": _to_declaration(space)}
        return _read_result(run({**shared, "search": section}, ray_address=ray_address))


def _to_declaration(space: Any) -> Any:
    from ripieno.orchestrator.searching.space_parsing import to_plain_declaration

    return to_plain_declaration(space) if isinstance(space, Mapping) else space


def _pickle_function(function: Callable[..., Any], folder: Path) -> str:
    """Write a function to a file and return its path. One that workers can import is stored as a reference."""
    import cloudpickle

    from ripieno.orchestrator.errors import ObjectiveNotPicklable

    name = re.sub(r"\W", "", getattr(getattr(function, "func", function), "__name__", type(function).__name__))
    file = folder / f"{name[:100] or 'objective'}.pkl"
    try:
        file.write_bytes(cloudpickle.dumps(function))
    except OSError:
        raise
    except Exception as error:  # the user's objects may raise anything
        raise ObjectiveNotPicklable(name, f"{type(error).__name__}: {error}") from error
    return str(file)


def _read_result(outcome: Outcome) -> SearchResult:
    import pyarrow as pa

    from ripieno.orchestrator.errors import RunFailed
    from ripieno.orchestrator.storage.run_folder import RunFolder

    if outcome.outcome != "done" or "ripieno.chosen" not in outcome.tags:
        raise RunFailed(f"the search {outcome.run} has no result: {outcome.reason or dict(outcome.rows)}")
    with pa.OSFile(str(RunFolder(outcome.folder).results / "trials.arrow")) as file:
        trials = pa.ipc.open_file(file).read_all()
    value = trials["value"][int(outcome.tags["ripieno.chosen_trial"])].as_py()
    return SearchResult(json.loads(outcome.tags["ripieno.chosen"]), value, trials, outcome)
