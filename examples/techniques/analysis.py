"""Analysis of runs: why a metric changed, when it changed, and when it was abnormal."""

from collections import deque
from itertools import combinations
from math import comb
from statistics import fmean, pstdev

import numpy as np
import torch
from torch import nn
from torch.utils.data import TensorDataset

from ripieno import Callback, Each, Split, Task, log_metrics, log_text


def estimate_density_ratio(source: np.ndarray, target: np.ndarray) -> np.ndarray:
    """Return p_target(x) / p_source(x) at the source's rows, from a domain classifier with quadratic features."""
    from sklearn.linear_model import LogisticRegression
    from sklearn.pipeline import make_pipeline
    from sklearn.preprocessing import PolynomialFeatures, StandardScaler

    if not source.shape[1]:
        return np.ones(len(source))
    classifier = make_pipeline(PolynomialFeatures(2), StandardScaler(), LogisticRegression(C=100, max_iter=1000))
    classifier.fit(np.vstack((source, target)), np.arange(len(source) + len(target)) >= len(source))
    return np.exp(classifier.decision_function(source)) * len(source) / len(target)


def attribute_change(losses: np.ndarray, source: np.ndarray, target: np.ndarray, mechanisms: dict) -> dict[str, float]:
    """Split the change of a mean loss between two datasets into the Shapley values of causal mechanisms.

    Args:
        losses: The loss of each row of `source`.
        source: The old data, [N, columns].
        target: The new data, [M, columns].
        mechanisms: For each name, the column indices (columns, parents) of one factor P(columns | parents).
    Returns:
        Each mechanism's share. Their sum is the importance-weighted estimate of the whole change.
    """
    ratios = {
        name: estimate_density_ratio(source[:, columns + parents], target[:, columns + parents])
        / estimate_density_ratio(source[:, parents], target[:, parents])
        for name, (columns, parents) in mechanisms.items()
    }

    def estimate_loss(shifted):
        return np.average(losses, weights=np.prod([np.ones(len(losses)), *(ratios[name] for name in shifted)], axis=0))

    count = len(ratios)
    return {
        name: sum(
            float(estimate_loss((*others, name)) - estimate_loss(others)) / (count * comb(count - 1, size))
            for size in range(count)
            for others in combinations([other for other in ratios if other != name], size)
        )
        for name in ratios
    }


class ShiftAttribution(Task):
    """Report how much of the loss's change on new data is due to P(x) and how much to P(y | x).

    Half of the evaluation samples are new, and only their P(y | x) differs.

    Source: "Why did the Model Fail?": Attributing Model Performance Changes to Distribution Shifts.
    """

    def model(self):
        return nn.Linear(1, 1)

    def data(self, split: Split):
        x, noise = torch.randn(2, 2000, 1, generator=torch.Generator().manual_seed([*Split].index(split)))
        is_new = (torch.arange(len(x)) % 2 == 1) & (split is not Split.TRAIN)
        return TensorDataset(x, x + noise + 0.7 * is_new[:, None], is_new)

    def loss(self, model, batch):
        return (model(batch[0]) - batch[1]).square().mean()

    def metrics(self, model, batch):
        x, y, is_new = batch
        losses = (model(x) - y).square()[:, 0]
        return {"loss": losses.mean(), "losses": Each(losses), "rows": Each(torch.cat((x, y), 1)), "new": Each(is_new)}

    def summary(self, metrics):
        losses, rows, is_new = (metrics[name].numpy() for name in ("losses", "rows", "new"))
        if is_new.all() or not is_new.any():
            return {}
        mechanisms = {"shift_of_inputs": ([0], []), "shift_of_targets": ([1], [0])}
        return attribute_change(losses[~is_new], rows[~is_new], rows[is_new], mechanisms)


def find_change_points(series: np.ndarray, penalty: float, grid: int = 50, shrinkage: float = 0.0) -> list[int]:
    """Return the indices at which the mean of a series [T, P] changes, in O(T·P + grid²·P) time.

    Dynamic programming picks change points among `grid` candidates, at the cost `penalty` each. Each is then refined
    between its neighbors. `shrinkage` soft-thresholds the means, for sparse means in high dimensions.

    Source: Divide and Conquer Dynamic Programming: An Almost Linear Time Change Point Detection Methodology in High
        Dimensions.
    """
    sums = np.vstack((np.zeros(series.shape[1]), series.cumsum(axis=0)))

    def compute_cost(start, end):
        """Return the squared error of segments around their means, without the sum of squares that all splits share."""
        length, total = np.asarray(end - start)[..., None], sums[end] - sums[start]
        mean = np.sign(total) * np.maximum(np.abs(total) / length - shrinkage / np.sqrt(length), 0)
        return (length * mean**2 - 2 * mean * total).sum(axis=-1)

    candidates = np.unique(np.linspace(0, len(series), grid + 2).round().astype(int))
    costs, paths = [0.0], [[0]]
    for index, end in enumerate(candidates[1:], start=1):
        options = np.array(costs) + compute_cost(candidates[:index], end) + penalty
        costs.append(options.min())
        paths.append([*paths[options.argmin()], end])
    coarse, points = paths[-1], set()
    for before, point, after in zip(coarse, coarse[1:], coarse[2:], strict=False):
        start, end = (2 * before + point) // 3, -(-(point + 2 * after) // 3)
        splits = np.arange(start + 1, end)
        points.add(int(splits[(compute_cost(start, splits) + compute_cost(splits, end)).argmin()]))
    return sorted(points)


class ChangePoints(Callback):
    """Log the steps at which the validation loss changed its level. A resumed run sees only its own evaluations."""

    def __init__(self) -> None:
        self.losses: dict[int, float] = {}

    def on_evaluation(self, run, metrics):
        if np.isfinite(metrics.get("validation_loss", np.nan)):
            self.losses[run.step] = metrics["validation_loss"]

    def on_end(self, run, status, metrics):
        if len(self.losses) > 1:
            steps, series = zip(*sorted(self.losses.items()), strict=True)
            noise_variance = np.mean(np.diff(series) ** 2) / 2
            points = find_change_points(np.array(series)[:, None], 4 * noise_variance * np.log(len(series)))
            log_text("\n".join(str(steps[point]) for point in points), "change_points.txt")


class Detector:
    """RePAD2: a tiny LSTM predicts the next value of one variable from the last three."""

    def __init__(self, window: int) -> None:
        self.values, self.errors, self.scores = deque(maxlen=3), deque(maxlen=2), deque(maxlen=window)
        self.predict = None

    @torch.enable_grad()
    def fit(self):
        """Return a function that predicts the next value, trained on the last three."""
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(0)
            lstm, head = nn.LSTM(1, 10), nn.Linear(10, 1)
        center, scale = fmean(self.values), pstdev(self.values) or 1e-12
        parameters = [*lstm.parameters(), *head.parameters()]

        def forward(values):
            inputs = torch.tensor([[(value - center) / scale] for value in values])
            return inputs, head(lstm(inputs)[0])

        for _ in range(10):
            inputs, outputs = forward(self.values)
            gradients = torch.autograd.grad((outputs[:-1] - inputs[1:]).square().mean(), parameters)
            for parameter, gradient in zip(parameters, gradients, strict=True):
                parameter.data -= 0.05 * gradient
        return lambda values: center + scale * forward(values)[1][-1].item()

    def observe(self, value: float) -> bool:
        """Return whether the recent relative error is 3 standard deviations too high, even after retraining."""
        is_anomaly = False
        if len(self.values) == 3:
            for is_fresh in (False, True) if self.predict else (True,):
                self.predict = self.fit() if is_fresh else self.predict
                error = abs(value - self.predict(self.values)) / (abs(value) or 1e-12)
                scores = [*self.scores, fmean((*self.errors, error))]
                if not (is_anomaly := scores[-1] > fmean(scores) + 3 * pstdev(scores)):
                    break
            self.errors.append(error)
            self.scores.append(scores[-1])
            self.predict = None if is_anomaly else self.predict
        self.values.append(value)
        return is_anomaly


class Rola(Callback):
    """Report evaluations at which a metric and most of the metrics that correlate with it are abnormal.

    `observe` accepts any stream of named values. Correlations are computed from earlier values only.

    Source: Lee and Lin, RoLA, arXiv:2305.16509.
    """

    window, min_correlation = 100, 0.95

    def __init__(self) -> None:
        self.detectors: dict[str, Detector] = {}
        self.history = deque(maxlen=self.window)

    def observe(self, values: dict[str, float]) -> list[str]:
        """Take one value of each variable, and return the names of those that are jointly abnormal."""
        names = sorted(values)
        past = np.array(self.history)
        self.history.append([values[name] for name in names])
        votes = np.array([self.detectors.setdefault(n, Detector(self.window)).observe(values[n]) for n in names])
        if not votes.any():
            return []
        with np.errstate(invalid="ignore", divide="ignore"):  # a constant correlates with nothing
            peers = np.abs(np.atleast_2d(np.corrcoef(past.T))) >= self.min_correlation
        is_confirmed = votes & (peers.sum(1) > 1) & (2 * (peers & votes).sum(1) > peers.sum(1))
        return [name for name, flag in zip(names, votes & peers[is_confirmed].any(0), strict=True) if flag]

    def on_evaluation(self, run, metrics):
        values = {name: value for name, value in metrics.items() if name.startswith("validation_")}
        if values and np.isfinite([*values.values()]).all():
            log_metrics({"abnormal_metrics": len(self.observe(values))}, step=run.step)
