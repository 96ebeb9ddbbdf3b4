"""`ripieno.merge`: an ensemble or soup of a search's models in one call."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from ripieno._api.run_functions import STATE, run
from ripieno.orchestrator.runs.location.entry_points import PYTHON_MERGE, Call, delegate

if TYPE_CHECKING:
    from torch import Tensor, nn

    from ripieno.orchestrator.records.summary.run_outcome_types import Outcome


def merge(
    sources: Any,
    model: Callable[..., nn.Module],
    validation: Any,
    *,
    top: int | None = None,
    test: Any = None,
    train: Any = None,
    loss: Callable[[Any, Any], Tensor] | None = None,
    metrics: Mapping[str, Callable[[Any, Any], Any]] | None = None,
    ray_address: str | None = None,
    so_far: bool = False,
    **options: Any,
) -> Outcome:
    """Merge trained models in a `merge` run, without a Task class. The functions and the data are pickled for it.

    Args:
        sources: The result of `Tuner.fit`, `tune.run` or `ripieno.search`, one Tune trial's result, or an entry of
            `merge.sources`; or a list of those.
        model: A class or function that builds a model. It gets the entries of a trial's configuration that it has
            parameters for. A parameter named `config` gets the whole configuration.
        validation: A `Dataset` or `DataLoader` of (inputs, target), or a tuple of tensors. It decides the result.
        top: The number of best trials to take from each search. Default: its `search.keep`, which is 8.
        test: Data on which the result and its plain alternatives are reported.
        train: Data for a soup's BatchNorm statistics, and for methods such as `fisher`.
        loss: A function of a batch's outputs and targets. Default: cross entropy, or for float targets the mean
            squared error.
        metrics: More such functions by name. Each returns its mean over the batch.
        ray_address: As for `ripieno.run`.
        so_far: Accept a search that has not finished, and take its best trials at this moment.
        **options: Other keys of the `merge` section, such as `registered_as`, `weights_in`, `workers` (default: 1) and
            `method` (default: an ensemble with `weights: auto`), and top-level keys of a spec. The MLflow server,
            registry and experiment default to those of the first tracked source.

    Returns:
        The run's outcome. `ripieno.load(outcome.run)` returns its model.

    Raises:
        BadInput: A source or a dataset is unusable, or `model` does not build a trial's model. Nothing was started.
        SpecInvalid: An option is invalid, or a checkpoint does not fit its model. Nothing was started.
        RunFailed: The run ended without a model, or could not register it.

    Example:
        Average two checkpoints whose errors cancel:

        ```python
        import torch
        import ripieno

        def build_model():
            return torch.nn.Linear(1, 1, bias=False)

        if __name__ == "__main__":
            torch.save({"weight": torch.tensor([[1.9]])}, "low.pt")
            torch.save({"weight": torch.tensor([[2.1]])}, "high.pt")
            inputs = torch.randn(64, 1)
            outcome = ripieno.merge(["low.pt", "high.pt"], build_model, (inputs, 2 * inputs), method="uniform")
            merged = ripieno.load(outcome.run)  # its weight is 2
        ```
    """
    from torch import nn

    from ripieno.orchestrator.engine.storage.uris import require_path
    from ripieno.orchestrator.errors import BadInput, RunFailed
    from ripieno.orchestrator.merge.rebuilt_members import require_trials_model, select_doubtful
    from ripieno.orchestrator.runs.from_python.script_merge_sources import ScriptSources
    from ripieno.orchestrator.runs.from_python.script_task import find_collate, store_task
    from ripieno.orchestrator.runtime.models.trial_arguments import report_selections
    from ripieno.orchestrator.spec import Spec
    from ripieno.trainers import Context, load_task
    from ripieno.trainers.tasks.factory_task import TaskFunctions

    if isinstance(model, nn.Module) or not callable(model):
        raise BadInput(f"model is an instance of {type(model).__name__}. Pass a class or function that builds a model.")
    if top is not None and (type(top) is not int or top < 1):
        raise BadInput(f"top is {top!r}, but must be a positive integer.")
    shared = {key: options.pop(key) for key in Spec.model_fields if key in options and key not in ("task", "merge")}
    state = require_path("state", shared.get("state", STATE))
    found = ScriptSources(model, state, options.get("weights_in"), so_far)
    for source in sources if isinstance(sources, list | tuple) else [sources]:
        found.add(source, top)
    if top is not None and not found.searches:
        raise BadInput(f"top is {top}, but no source is a search. Remove top, and list only the models to merge.")
    report_selections(member.selection for member in found.rebuilt if member.selection)
    if batch_size := getattr(validation, "batch_size", None):
        shared.setdefault("evaluation_batch_size", batch_size)
    optional = {"test": test, "train": train}
    data = {"validation": validation} | {split: given for split, given in optional.items() if given is not None}
    functions = TaskFunctions(model, found.originals, find_collate(data), loss, dict(metrics or {}))
    section = {"workers": 1, "method": {"ensemble": {"weights": "auto"}}, **options, "sources": found.entries}
    if so_far:
        section["so_far"] = so_far
    if found.entries and all(isinstance(entry, Mapping) and "model" in entry for entry in found.entries):
        section["model"] = found.entries[0]["model"]  # for a dry run on a node that cannot read the sources
    with store_task(state, functions, data) as task, delegate(Call(PYTHON_MERGE)):
        for member in select_doubtful(found.rebuilt):
            require_trials_model(member, Context(load_task(task), 0))
        outcome = run({**shared, "state": str(state), "task": task, "merge": section}, ray_address=ray_address)
    if outcome.outcome != "done":
        raise RunFailed(f"the merge {outcome.run} is {outcome.outcome}: {outcome.reason}")
    return outcome
