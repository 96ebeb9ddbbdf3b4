"""Accumulation of a split's metrics over batches and over the parts evaluated by different workers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from math import isfinite, nan
from typing import Any

import torch
from torch import Tensor

from ripieno.trainers.errors import MetricsInvalid
from ripieno.trainers.tasks.metrics import Each, Total, Weighted, check_weight, read_metrics
from ripieno.trainers.tasks.task_base_class import Task
from ripieno.trainers.tensors.safetensors_encoding import Tensors

SAMPLES, WEIGHT, FINGERPRINT = "samples", "weight.", "likeness."
"""Reserved metric name and prefixes, which are reported along with the means."""

LOST = WEIGHT
"""Key that marks non-finite outputs among the means; see `MetricState.lost`."""

MAX_NAME_LENGTH = 200  # characters of a metric name
MAX_VALUE_LENGTH = 80  # characters of a value in a message

METRICS, SUMMARY = "Task.metrics", "Task.summary"


@dataclass(slots=True)
class MetricState:
    """Running state of the metrics, in order of first appearance.

    A metric that some batches omit is averaged over the other batches.

    Attributes:
        sums: Sum of mean times weight, per metric.
        weights: Sum of the weights, per metric.
        idle: Value of a metric whose weight is 0 in every batch. Without one, such a metric is omitted.
        lost: The model's outputs overflowed or were NaN in some batch, so every metric is NaN.
        totals: Sum of each `Total`.
        rows: Rows of each `Each`.
    """

    samples: int = 0
    sums: dict[str, float] = field(default_factory=dict)
    weights: dict[str, float] = field(default_factory=dict)
    idle: dict[str, float] = field(default_factory=dict)
    lost: bool = False
    totals: dict[str, Tensor] = field(default_factory=dict)
    rows: dict[str, list[Tensor]] = field(default_factory=dict)

    @classmethod
    def from_parts(cls, parts: Sequence[Tensors]) -> MetricState:
        """Merge serialized states, given in sample order."""
        merged = cls()
        for part in parts:
            for key, tensor in part.items():
                kind, _, name = key.partition(".")
                if kind == "sum":
                    merged._add_mean(name, float(tensor[0]), float(tensor[1]))
                elif kind == "lost":
                    merged.lost = True
                elif kind == "idle":
                    merged.idle[name] = float(tensor)
                elif kind == "total":
                    merged._add_to_total(name, tensor)
                else:
                    merged.rows.setdefault(name, []).append(tensor)
        return merged

    def add(self, metrics: Any, samples: int) -> None:
        """Add the result of `Task.metrics` for one batch. Raises MetricsInvalid."""
        if not isinstance(metrics, Mapping):
            raise MetricsInvalid(METRICS, f"{_format_value(metrics)}; it must return a mapping from names to metrics")
        self.samples += samples
        for key, metric in read_metrics(metrics).items():
            name = _check_name(METRICS, key)
            if metric is None:  # no value for this batch
                self._add_mean(name, 0.0, 0.0)
            elif isinstance(metric, Total):
                self._add_to_total(name, _to_wide_tensor(name, metric.value))
            elif isinstance(metric, Each):
                self.rows.setdefault(name, []).append(_check_rows(name, metric.values))
            elif isinstance(metric, Weighted):
                weight = check_weight(f"{METRICS}, for {name!r},", metric.weight)
                mean = _to_number(METRICS, name, metric.mean)
                self._add_mean(name, mean * weight if weight else 0.0, weight)
                if not weight and isfinite(mean):
                    self.idle[name] = mean
            else:
                self._add_mean(name, _to_number(METRICS, name, metric) * samples, float(samples))

    def count(self, name: str, samples: Tensor) -> None:
        """Add a built-in metric: the fraction of true values in `samples`, which are already counted."""
        self._add_mean(name, float(samples.sum()), float(len(samples)))

    def means(self) -> dict[str, float]:
        """Return the means that are defined."""
        means = {name: total / self.weights[name] for name, total in self.sums.items() if self.weights[name]}
        return dict.fromkeys(("loss", *self.idle, *means), nan) if self.lost else {**self.idle, **means}

    def get_custom_weights(self) -> dict[str, float]:
        """Return the weights that differ from the sample count."""
        means = self.means()
        return {name: weight for name, weight in self.weights.items() if name in means and weight != self.samples}

    def compute_metrics(self, task: Task, metric_name: str | None = None) -> dict[str, float]:
        """Return the means plus the result of `Task.summary`.

        If the summary fails on non-finite inputs, it is omitted and the metric `metric_name` is NaN.

        Raises:
            MetricsInvalid: The summary is not a mapping of numbers. Its errors on finite inputs pass through.
        """
        means = self.means()
        undefined = {metric_name: nan, **means} if metric_name else means
        if self.lost:
            return undefined
        if not has_summary(task):
            return means
        rows = {name: _concatenate_rows(name, parts) for name, parts in self.rows.items()}
        given = {**means, **self.totals, **rows}
        try:
            extra = task.summary(given)
        except OverflowError:
            return undefined
        except ValueError, ArithmeticError, RuntimeError:
            if all(bool(torch.as_tensor(metric).isfinite().all()) for metric in given.values()):
                raise
            return undefined
        if not isinstance(extra, Mapping):
            raise MetricsInvalid(SUMMARY, f"{_format_value(extra)}; it must return a mapping from names to numbers")
        return {
            **means,
            **{_check_name(SUMMARY, key): _to_number(SUMMARY, str(key), value) for key, value in extra.items()},
        }

    def value(self) -> dict[str, Tensor]:
        """Serialize the state as tensors, for `from_parts`."""
        sums = {
            f"sum.{name}": torch.tensor([self.sums[name], self.weights[name]], dtype=torch.float64)
            for name in self.sums
        }
        idle = {f"idle.{name}": torch.tensor(mean, dtype=torch.float64) for name, mean in self.idle.items()}
        totals = {f"total.{name}": tensor for name, tensor in self.totals.items()}
        rows = {f"each.{name}": _concatenate_rows(name, parts) for name, parts in self.rows.items()}
        return {**sums, **idle, **totals, **rows, **({"lost": torch.ones(())} if self.lost else {})}

    def require_summary(self, task: Task) -> None:
        """Raise MetricsInvalid if there is a `Total` or an `Each` but no `Task.summary`."""
        names = [*self.totals, *self.rows]
        if names and not has_summary(task):
            problem = (
                f"{names[0]!r} as a ripieno.Total or ripieno.Each, but the task has no Task.summary to turn it into a "
                "metric; define that method"
            )
            raise MetricsInvalid(METRICS, problem)

    def _add_mean(self, name: str, total: float, weight: float) -> None:
        self.sums[name] = self.sums.get(name, 0.0) + total
        self.weights[name] = self.weights.get(name, 0.0) + weight

    def _add_to_total(self, name: str, tensor: Tensor) -> None:
        before = self.totals.get(name)
        if before is not None and before.shape != tensor.shape:
            shapes = f"{list(before.shape)} and {list(tensor.shape)}"
            raise MetricsInvalid(
                METRICS,
                f"{name!r} as a ripieno.Total with the shapes {shapes} in different batches; use one shape in all "
                "batches",
            )
        self.totals[name] = tensor if before is None else before + tensor


def has_summary(task: Task) -> bool:
    """Return whether the task overrides `Task.summary`."""
    return type(task).summary is not Task.summary


def _check_name(where: str, key: object) -> str:
    name = str(key)
    if name == SAMPLES or name.startswith((WEIGHT, FINGERPRINT)):
        raise MetricsInvalid(where, f"a metric with the reserved name {name!r}; rename the metric")
    if not (name and name.isprintable() and len(name) <= MAX_NAME_LENGTH):
        raise MetricsInvalid(
            where,
            f"a metric named {name[:MAX_VALUE_LENGTH]!r}; a name needs 1 to {MAX_NAME_LENGTH} printable characters",
        )
    return name


def _to_number(where: str, name: str, metric: Any) -> float:
    try:
        if not isinstance(metric, str | bytes):
            return float(metric)
    except TypeError, ValueError, RuntimeError, OverflowError:
        pass
    raise MetricsInvalid(where, f"{_format_value(metric)} as {name!r}, which is not a number")


def _to_wide_tensor(name: str, value: Any) -> Tensor:
    """Convert to a float64 or int64 CPU tensor, so that sums keep their precision."""
    try:
        tensor = torch.as_tensor(value).detach().cpu()
    except (TypeError, ValueError, RuntimeError) as error:
        raise MetricsInvalid(METRICS, f"{_format_value(value)} as {name!r}, which is not a tensor") from error
    return tensor.double() if tensor.is_floating_point() else tensor.long()


def _check_rows(name: str, values: Any) -> Tensor:
    if not isinstance(values, Tensor) or not values.dim():
        raise MetricsInvalid(
            METRICS,
            f"Each({_format_value(values)}) for {name!r}, but ripieno.Each needs a tensor of shape [samples, …]",
        )
    return values.detach().cpu()


def _concatenate_rows(name: str, parts: Sequence[Tensor]) -> Tensor:
    if any(part.shape[1:] != parts[0].shape[1:] or part.dtype != parts[0].dtype for part in parts):
        raise MetricsInvalid(
            METRICS,
            f"Each(…) values for {name!r} whose shapes or dtypes differ between batches, so they cannot be "
            "concatenated; only the first dimension may vary",
        )
    return torch.cat(list(parts))


def _format_value(value: Any) -> str:
    if isinstance(value, Tensor):
        return f"{str(value.dtype).removeprefix('torch.')} {list(value.shape)}"
    text = f"{type(value).__name__} {value!r}".replace("\n", " ") if value is not None else "None"
    return text if len(text) <= MAX_VALUE_LENGTH else f"{text[:MAX_VALUE_LENGTH]}…"
