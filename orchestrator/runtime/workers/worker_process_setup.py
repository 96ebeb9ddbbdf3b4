"""The task settings of a worker, and the process set-up that applies them."""

from __future__ import annotations

import json
import os
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, Self

import msgspec

from ripieno._shared.run_format import FORMAT
from ripieno.orchestrator.engine.core.messages import WORKER
from ripieno.orchestrator.runtime.user_code.import_path import add_import_paths
from ripieno.orchestrator.runtime.workers.output_capture import attach_to_run
from ripieno.trainers.model_execution_options import ComputeOptions, SplitOptions

if TYPE_CHECKING:
    import torch

    from ripieno.trainers import Context

GPU = "gpu"
"""The `TaskSettings.device` of a worker that reserved a GPU: the accelerator that torch finds in its process."""


@dataclass(frozen=True, slots=True)
class TaskSettings:
    """The task and compute settings of a worker. A site receives only those of `encode_for_sites`.

    Attributes:
        task: The task, as `package.module:Class`.
        device: A torch device, or `GPU`.
        folders: Import folders for the task.
        folder: The working directory, if it exists on the worker's host.
        evaluation_batch: Samples per forward pass in evaluation.
        ranks: Number of processes in a gang.
        data: Overrides the task's `folder` attribute, unless empty.
        gpu_fraction: The share of the GPU's memory that the process may allocate.
        is_site: The gang is a real site's.
        pass_sizes: See `BatchDivision`.
        format: That of the engine's release. A worker of another release would compute other values.
    """

    task: str
    seed: int
    threads: int = 1
    device: str = "cpu"
    folders: tuple[str, ...] = ()
    folder: str = "."
    evaluation_batch: int = 250
    ranks: int = 1
    deterministic: Literal["auto", "strict", "warn", "off"] = "auto"
    evaluation_precision: Literal["float32", "bfloat16", "float16"] = "float32"
    data: str = ""
    gpu_fraction: float = 1.0
    compute: ComputeOptions = field(default_factory=ComputeOptions)
    is_site: bool = False
    pass_sizes: dict[str, int] | None = None
    format: int | None = FORMAT

    def encode_for_sites(self) -> bytes:
        """Serialize the settings that sites receive, as JSON."""
        shared = {name: getattr(self, name) for name in ("task", "seed", "threads", "deterministic")}
        compute = msgspec.structs.replace(self.compute, splits=SplitOptions(seed=self.compute.splits.seed))
        return msgspec.json.encode({"format": FORMAT, "settings": shared | {"compute": compute}})

    @classmethod
    def from_engine(cls, encoded: bytes) -> Self:
        """Parse the output of `encode_for_sites`. Raises ValueError."""
        try:
            sent = json.loads(encoded)
            _require_same_release(sent.get("format"))
            values = sent["settings"]
            settings = cls(str(values["task"]), int(values["seed"]), int(values["threads"]))
            compute = msgspec.convert({**values["compute"], "profile": None}, ComputeOptions)
            return replace(settings, deterministic=values["deterministic"], compute=compute)
        except (AttributeError, KeyError, TypeError) as error:
            raise ValueError(
                f"the task settings received from the run are invalid: {error!r}. Check that all machines run the "
                "same version of Ripieno"
            ) from error


def _require_same_release(sent_format: object) -> None:
    if sent_format != FORMAT:
        raise ValueError(
            f"the run's main process belongs to another Ripieno release (format {sent_format or 'not given'}, but "
            f"{FORMAT} here). Install one release on all machines, and resume the run"
        )


def resolve_device(name: str) -> torch.device:
    """Return the device for a `TaskSettings.device`. Raises RuntimeError if it needs an accelerator and has none."""
    import torch

    from ripieno.trainers.devices import find_accelerator

    if name == "cpu":
        return torch.device(name)
    if (accelerator := find_accelerator()) is None:
        raise RuntimeError(
            "this worker reserved a GPU, but torch finds none. Check the driver and install a CUDA build of torch"
        )
    return accelerator if name == GPU else torch.device(name)


def init_worker_context(training: TaskSettings, role: str = WORKER) -> Context:
    """Configure this process as a dedicated worker, load the task and return its context.

    Raises RuntimeError if the device is unavailable, ValueError for another release's engine, and the task's errors.
    """
    from ripieno.orchestrator.runtime.workers.data_versions import report_data_digests
    from ripieno.trainers import (
        Context,
        claim_generators,
        keep_freed_memory,
        limit_cores,
        load_task,
        make_deterministic,
    )
    from ripieno.trainers.devices import limit_memory
    from ripieno.trainers.training.batch_division import BatchDivision

    _require_same_release(training.format)
    attach_to_run()
    if Path(training.folder).is_dir():
        os.chdir(training.folder)
    claim_generators()
    keep_freed_memory()
    make_deterministic(training.threads, training.deterministic)
    if role == WORKER:  # the aggregator may use all cores, since workers wait for it
        limit_cores(training.threads)
    device = resolve_device(training.device)
    if training.gpu_fraction < 1:
        limit_memory(device, training.gpu_fraction)
    add_import_paths(*training.folders)
    with report_data_digests():
        task: Any = load_task(training.task, compute=training.compute, data=training.data)
    if training.data:
        task.folder = Path(training.data)
    batch, precision = training.evaluation_batch, training.evaluation_precision
    division = BatchDivision(training.pass_sizes)
    return Context(
        task, training.seed, device, evaluation_batch=batch, evaluation_precision=precision, division=division
    )
