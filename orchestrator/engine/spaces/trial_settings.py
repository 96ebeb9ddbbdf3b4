"""A trial's training settings: the shared settings, overridden by its configuration."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from ripieno.orchestrator.engine.core.messages import Json
from ripieno.orchestrator.engine.spaces.search_space import Config

PLAIN = ("batch_size", "clip_norm")
GROUPS = ("model", "optimizer")
ALLOWED = "model.NAME, optimizer.NAME, batch_size, clip_norm"
"""Parameter names allowed in a configuration."""


@dataclass(frozen=True, slots=True)
class TrialSettings:
    """Training settings shared by all trials.

    Attributes:
        optimizer: {"name": …, "lr": …, other options}.
        batch_size: >= 1.
        options: The other `LoopOptions`, as work item parameters.
        model: Arguments of `Task.model`.
        trainer: Settings for multi-process workers; None for single-process workers.
    """

    optimizer: Mapping[str, Any]
    batch_size: int
    options: Mapping[str, Json] = field(default_factory=dict)
    model: Mapping[str, Any] = field(default_factory=dict)
    trainer: Mapping[str, Any] | None = None

    def build_params(self, config: Config) -> dict[str, Json]:
        """Return a trial's work parameters: model, optimizer, batch_size, the loop options and, if set, trainer.

        If the configuration selects another optimizer, it keeps only the shared lr and the parameter groups.
        """
        optimizer = dict(self.optimizer)
        if (name := config.get("optimizer.name", optimizer["name"])) != optimizer["name"]:
            groups = [_port_group(group, config) for group in optimizer.get("groups", ())]
            optimizer = {"name": name, **({"lr": optimizer["lr"]} if "lr" in optimizer else {})}
            optimizer |= {"groups": groups} if groups else {}
        params: dict[str, Any] = {
            "model": self.model,
            "optimizer": optimizer,
            "batch_size": self.batch_size,
            **self.options,
            **({} if self.trainer is None else {"trainer": self.trainer}),
        }
        for path, value in config.items():
            *above, last = path.split(".")
            node = params
            for key in above:
                node[key] = dict(node.get(key, {}))  # copy, to leave the shared settings unchanged
                node = node[key]
            node[last] = value
        return params

    def build_model_arguments(self, config: Config) -> dict[str, Json]:
        """Return the `Task.model` arguments for this configuration."""
        model = self.build_params(config)["model"]
        assert isinstance(model, dict)
        return model


def is_parameter_name(path: str) -> bool:
    """Return True if `path` is a valid parameter name."""
    group, dot, name = path.partition(".")
    return bool(group in GROUPS and name) if dot else path in PLAIN


def _port_group(group: Mapping[str, Any], config: Config) -> dict[str, Any]:
    """Return a parameter group for another optimizer: its lr, its weight decay and the options that `config` sets."""
    portable = ("match", "lr", "weight_decay")
    return {
        key: value for key, value in group.items() if "name" in group or key in portable or f"optimizer.{key}" in config
    }
