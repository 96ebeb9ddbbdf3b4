"""A task that computes in this process: for replays, for what a resume must make again, and for the model's files."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open

from orchestrator.core.protocols import Values
from orchestrator.core.records import RESIDENT, Ref, Work, resident
from orchestrator.pools.execute import Execute
from orchestrator.spec import Spec
from orchestrator.spec.trainer import ranks_of
from orchestrator.workers.compute import executor
from orchestrator.workers.gang import apart, or_gang
from orchestrator.workers.guest import as_guest
from orchestrator.workers.imports import import_from
from orchestrator.workers.training import Training
from trainers import Context, Split, Tensors, load_task, make_deterministic
from trainers.models.arguments import own_arguments
from trainers.tasks.calls import CallUnknown, noted_call, save_call
from trainers.weights.model_file import save_model

TASK, ARGUMENTS = "ripieno.task", "ripieno.model"
"""Metadata of our model files: package.module:Class, and JSON."""

EXAMPLES = 2  # samples in the example that MLflow traces the model with: with one the batch dimension would be fixed


class Local:
    """The run's task in this process, as its workers have it: same seed, same threads, same order of imports.

    Raises TaskInvalid; what the user's module raises while it is imported passes through.
    """

    @as_guest()
    def __init__(self, spec: Spec, paths: Sequence[str] = ()) -> None:
        make_deterministic(spec.threads, spec.deterministic)
        self._spec, self._paths = spec, tuple(paths)
        import_from(*paths)
        task = load_task(spec.task)
        batch, precision = spec.evaluation_batch_size, spec.evaluation_precision
        self._context = Context(task, spec.seed, evaluation_batch=batch, evaluation_precision=precision)

    def execute(self, values: Values) -> Execute:
        """Does work here, with inputs from and outputs to `values`."""
        alone = executor(values, self._context)
        if self._spec.trainer is None:
            return as_guest()(_with_resident_outputs(alone, values))
        spec = self._spec
        training = Training(
            spec.task,
            spec.seed,
            spec.threads,
            "cpu",
            self._paths,
            str(Path.cwd()),
            spec.evaluation_batch_size,
            ranks_of(spec.resources.per_worker),
            spec.deterministic,
            spec.evaluation_precision,
        )
        return as_guest()(_with_resident_outputs(or_gang(alone, apart(training, values)), values))

    @as_guest()
    def save_model(self, weights: Tensors, arguments: Mapping[str, Any], file: Path) -> None:
        """Writes a model as safetensors, with its task and the arguments of `model()` in the file's metadata."""
        about = {TASK: self._spec.task, ARGUMENTS: json.dumps(own_arguments(arguments), sort_keys=True)}
        save_model(self._context.model(arguments).layout, weights, file, about)

    @as_guest()
    def save_example(self, arguments: Mapping[str, Any], example: Path) -> None:
        """Writes what the task calls this model with for two samples of its data, or why that is not known."""
        try:
            module = self._context.model(arguments).module
            save_call(noted_call(self._context.task, module, self._two_samples()), example)
        except CallUnknown as unknown:
            save_call(unknown, example)

    def _two_samples(self) -> Any:
        """Of the first split that has some; the same twice where there is one. Raises CallUnknown."""
        try:
            for split in (Split.TEST, Split.VALIDATION, Split.TRAIN):
                if samples := self._context.samples(split):
                    return self._context.batch(split, torch.arange(EXAMPLES) % samples)
        except Exception as error:  # of the user's code
            raise CallUnknown(f"the data cannot be read here ({type(error).__name__}: {error})") from error
        raise CallUnknown("there are no data here to call it with")

    @as_guest()
    def samples(self, split: Split) -> int:
        return self._context.samples(split)

    @as_guest()
    def likeness(self, split: Split) -> Mapping[str, float]:
        """See `Context.likeness`."""
        return self._context.likeness(split)

    @as_guest()
    def parameters(self) -> int:
        """Of the model, as a number."""
        return self._context.model(self._spec.section.some_model()).layout.parameters


def _with_resident_outputs(execute: Execute, values: Values) -> Execute:
    """Store the outputs that would stay on a worker under the references that the strategy knows them by."""

    def renaming(work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
        outputs, metrics = execute(work)
        if RESIDENT not in work.params:
            return outputs, metrics
        renamed = {name: resident(work.id, name) for name in outputs}
        for name, ref in outputs.items():
            values.put(renamed[name], values.get(ref))
        values.release(outputs.values())
        return renamed, metrics

    return renaming


def arguments_of(model: Path) -> dict[str, Any]:
    """The arguments of the task's `model()` that this file's weights fit; none if it does not say."""
    with safe_open(model, "pt") as file:
        found: dict[str, Any] = json.loads((file.metadata() or {}).get(ARGUMENTS, "{}"))
    return found
