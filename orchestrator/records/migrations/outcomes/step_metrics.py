"""The metrics that the engines of formats 0 to 8 logged for a training step."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from math import ceil, sqrt
from typing import Any

from ripieno.orchestrator.spec.train_section import Train

type Metrics = Mapping[str, float]

HOOK_PREFIXES = ("hook/", "sparse/", "watch/")
NOISE_WINDOW = 1000.0
SCALE_GROWTH_STEPS, MAX_SCALE = 2000, 2.0**24


def average_weighted(pairs: Iterable[tuple[float, float]]) -> float:
    """Return the mean of one or more (value, weight) pairs; unweighted if all weights are 0."""
    pairs = list(pairs)
    if not (total := sum(weight for _, weight in pairs)):
        return sum(value for value, _ in pairs) / len(pairs)
    return sum(value * weight for value, weight in pairs) / total


def select_hook_metrics(metrics: Metrics) -> dict[str, float]:
    return {name: value for name, value in metrics.items() if name.startswith(HOOK_PREFIXES)}


class Traffic:
    """The running totals of compressed results."""

    def __init__(self, state: Mapping[str, Any]) -> None:
        self._sent = state.get("traffic", {}).get("sent", 0.0)
        self._full = state.get("traffic", {}).get("full", 0.0)

    def add(self, results: Iterable[Metrics]) -> None:
        for metrics in results:
            self._sent += metrics.get("sent_bytes", 0.0)
            self._full += metrics.get("full_bytes", 0.0)

    @property
    def metrics(self) -> Metrics:
        return {"sent_megabytes": self._sent / 1e6, "sent_share": self._sent / self._full} if self._full else {}


class StepMetrics:
    """The totals that a step's metrics depend on. `state` is that of the training at a snapshot, or empty."""

    def __init__(self, train: Train, state: Mapping[str, Any]) -> None:
        self._train = train
        self.traffic = Traffic(state)
        self._per_epoch = state.get("blocks", {}).get("per_epoch", 1)
        batches = state.get("batches", {})
        self._used = state.get("blocks", {}).get("used", 0)
        self._surplus = batches.get("surplus", 0.0)
        self._noise = {"variance": 0.0, "norm2": 0.0, "seen": 0.0} | batches.get("noise", {})
        self._scale = {"scale": 2.0**16, "steps": 0} | state.get("scale", {})

    def begin(self, init: Metrics) -> None:
        """Take the result of "init", which has the totals of a run that this one continues."""
        samples, size = int(init["train_samples"]), self._train.batch_size
        kept = samples // size * size or samples if self._train.drop_last else samples
        self._per_epoch = max(1, ceil((kept - 1) / size)) if size > 1 else kept
        if init.get("per_epoch") == self._per_epoch:
            self._used, self._surplus = init["used"], init["surplus"]
        else:
            self._used = ceil(init.get("epoch", 0) * self._per_epoch * (1 - 1e-9))
        self._noise = {name: init.get(f"noise.{name}", value) for name, value in self._noise.items()}
        self._scale = {name: init.get(f"scale.{name}", value) for name, value in self._scale.items()}

    def correct_position(self, used: int | None) -> None:
        """Take the number of batches used so far from a snapshot, if one tells it."""
        self._used = self._used if used is None else used

    def describe(self, step: int, gradients: Sequence[Metrics], stepped: Metrics, workers: int) -> dict[str, float]:
        """Return the metrics of the next step, from those of its gradients and of its optimizer step."""
        train = self._train
        metrics = {"learning_rate": stepped["learning_rate"], "gradient_norm": sqrt(stepped["norm2"])}
        metrics |= {"step": float(step)} if train.max_steps else {}
        metrics |= {**self.traffic.metrics, **select_hook_metrics(stepped)}
        if not gradients:
            return metrics
        self._used += sum(gradient.get("steps", train.local_steps) for gradient in gradients)
        if train.fixed_gradients:
            metrics |= self._describe_batch(gradients, stepped["norm2"], max(workers, 1))
        if train.precision == "float16":
            metrics["loss_scale"] = self._follow_scale(gradients)
        return {
            "epoch": (self._used - self._surplus) / self._per_epoch,
            "loss": average_weighted((item["loss"], item.get("weight", item["samples"])) for item in gradients),
            "waited_for": float(len(gradients)),
            "samples": sum(gradient["samples"] for gradient in gradients),
            **metrics,
        }

    def _follow_scale(self, gradients: Sequence[Metrics]) -> float:
        scale, steps = self._scale["scale"], self._scale["steps"] + 1
        if (used := min(gradient.get("loss_scale", scale) for gradient in gradients)) < scale:
            scale, steps = used, 1
        if steps >= SCALE_GROWTH_STEPS:
            scale, steps = min(MAX_SCALE, 2 * scale), 0
        self._scale = {"scale": scale, "steps": steps}
        return float(scale)

    def _describe_batch(self, gradients: Sequence[Metrics], mean_norm2: float, workers: int) -> dict[str, float]:
        """Return the gain of an elastic batch, and the speedup that twice as many workers would bring."""
        least, most = self._train.fixed_gradients, self._train.max_results
        count = len(gradients)
        metrics = {}
        if most > least:
            metrics["gain"] = self._compute_gain(count)
            self._surplus += count - metrics["gain"] * least
            self._observe_noise(count, sum(gradient["norm2"] for gradient in gradients), mean_norm2)
        if most == least or self._noise["seen"]:
            sizes = [(min(most, ceil(least / number) * number), number) for number in (workers, 2 * workers)]
            now, doubled = (self._compute_gain(size) / ceil(size / number) for size, number in sizes)
            metrics["doubled_speed"] = doubled / now
        return metrics

    def _compute_gain(self, count: int) -> float:
        variance, norm2 = self._noise["variance"], max(self._noise["norm2"], 0.0)
        noise = variance / count + norm2
        return float((variance / self._train.fixed_gradients + norm2) / noise) if noise > 0 else 1.0

    def _observe_noise(self, count: int, sum_norm2: float, mean_norm2: float) -> None:
        if count < 2:
            return
        noise = self._noise
        variance = max(sum_norm2 - count * mean_norm2, 0.0) / (count - 1)
        newest = min(count / NOISE_WINDOW, 1.0)
        noise["seen"] += newest * (1 - noise["seen"])
        noise["variance"] += newest / noise["seen"] * (variance - noise["variance"])
        noise["norm2"] += newest / noise["seen"] * (mean_norm2 - variance / count - noise["norm2"])
