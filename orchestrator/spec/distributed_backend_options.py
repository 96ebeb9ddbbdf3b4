"""The `trainer` option: the backend of multi-process workers."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any

from pydantic import BeforeValidator, Field, JsonValue, model_validator

from ripieno._shared.uri_detection import describe_uri
from ripieno.orchestrator.spec.shared_sections import OneOf, PerWorker, Section
from ripieno.trainers.distributed.backend_config import list_offloads
from ripieno.trainers.yaml_reader import UnreadableYaml, load_yaml, read_text


class DdpOptions(Section):
    """torch's DistributedDataParallel: each process has the whole model."""


class FsdpOptions(Section):
    """torch's FSDP2: weights are sharded across the processes and gathered one block at a time."""


def _load_if_path(config: Any) -> Any:
    """Replace a file's name by its content, so that a stored spec does not depend on the file."""
    if isinstance(config, str) and (why := describe_uri(config)):
        raise ValueError(f"the file {why}")
    try:
        return _load_file(Path(config)) if isinstance(config, str) else config
    except UnreadableYaml as error:
        raise ValueError(f"the file {config} {error.problem}") from None


def _load_file(file: Path) -> Any:
    """Read a configuration with DeepSpeed's own parser, which allows comments, or else as YAML."""
    if file.suffix not in (".yaml", ".yml"):
        text = read_text(file)
        with suppress(ValueError, RecursionError):  # the YAML reader then gives the error and its line
            import hjson

            if text.rstrip().endswith("}") and re.search(r"^\s*\{", text, re.MULTILINE):  # else it is indented YAML
                return hjson.loads(text, object_pairs_hook=dict)
    return load_yaml(file)


class DeepspeedOptions(Section):
    """DeepSpeed's ZeRO."""

    stage: int = Field(
        default=2,
        ge=1,
        le=3,
        description="ZeRO stage. Stage 1 shards the optimizer state, stage 2 also shards the gradients, and stage 3 "
        "also shards the weights",
    )
    config: Annotated[
        dict[str, JsonValue], BeforeValidator(_load_if_path, json_schema_input_type=dict[str, JsonValue] | str)
    ] = Field(
        default={},
        description="DeepSpeed configuration, as a mapping or the path of a JSON file. The ZeRO stage can also be "
        "set in this configuration",
    )

    @model_validator(mode="before")
    @classmethod
    def _take_stage_from_config(cls, value: Any) -> Any:
        with suppress(KeyError, TypeError, ValueError):  # reported for `config` itself
            if isinstance(stage := _load_if_path(value["config"])["zero_optimization"]["stage"], int):
                return {"stage": stage, **value}
        return value


class Trainer(OneOf):
    """The backend that the processes of one worker train with."""

    ddp: DdpOptions | None = None
    fsdp: FsdpOptions | None = None
    deepspeed: DeepspeedOptions | None = None

    @property
    def settings(self) -> dict[str, Any]:
        """Name and options, as `trainers.distributed.backend_config.Training` takes them."""
        return {"engine": self.name, "options": self.options.model_dump()}

    @property
    def shards_weights(self) -> bool:
        """True if no process of a worker holds all parameters."""
        return self.fsdp is not None or (self.deepspeed is not None and self.deepspeed.stage == 3)

    @property
    def offloaded_copies(self) -> int:
        """Minimum number of model-sized buffers in host memory: 1 for offloaded weights, 2 for the optimizer."""
        offloads = [] if self.deepspeed is None else list_offloads(self.deepspeed.config)
        return ("offload_param" in offloads) + 2 * ("offload_optimizer" in offloads)


TRAINER = Field(
    default=None,
    description="distributed backend for workers that consist of several processes. A worker gets one process per GPU "
    "in resources.per_worker, or one per core if it has no GPUs. Default: each worker is a single process",
)


def count_ranks(per_worker: PerWorker) -> int:
    """Return the number of processes of a worker: one per GPU, or one per core without GPUs."""
    return max(1, int(per_worker.gpu)) if per_worker.gpu else max(1, int(per_worker.cpu))
