"""Faulty tasks that the dry run must reject."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, ClassVar

import pandas
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, mse_loss
from torch.utils.data import DataLoader, Dataset, IterableDataset, TensorDataset

from ripieno.trainers import Each, Split, Task, Weighted
from ripieno.trainers.tasks.metrics import MetricValue

INPUTS, CLASSES = 5, 3
GENERATOR = torch.Generator()


def tensors(split: Split = Split.TRAIN, samples: int = 40) -> TensorDataset:
    """Return float32 inputs [samples, INPUTS] and int64 classes [samples], different for each split."""
    inputs = torch.randn(samples, INPUTS, generator=GENERATOR.manual_seed([*Split].index(split)))
    return TensorDataset(inputs, torch.arange(samples) % CLASSES)


class Good(Task):
    """A valid task."""

    def model(self, width: int = 4) -> nn.Module:
        return nn.Sequential(nn.Linear(INPUTS, width), nn.ReLU(), nn.Linear(width, CLASSES))

    def data(self, split: Split) -> Any:
        return tensors(split)


class Dropping(Good):
    """A valid task with dropout."""

    def model(self, width: int = 4, p: float = 0.0) -> nn.Module:
        return nn.Sequential(nn.Linear(INPUTS, width), nn.Dropout(p), nn.ReLU(), nn.Linear(width, CLASSES))


class Large(Good):
    """A valid task with five million parameters. Its loss needs `fewest` samples; `given` records the batch sizes."""

    fewest = 1
    given: ClassVar[list[int]] = []

    def model(self, width: int = 560_000) -> nn.Module:
        return super().model(width)

    def loss(self, model: nn.Module, batch: Any) -> Tensor | Weighted:
        self.given.append(len(batch[0]))
        assert self.given[-1] >= self.fewest
        return super().loss(model, batch)


class MissingTestLabel(Good):
    """The test data are unlabeled."""

    def data(self, split: Split) -> Any:
        whole = tensors(split)
        if split is Split.TEST:
            whole.tensors[1][17] = -1
        return whole


class Table(Good):
    def data(self, split: Split) -> Any:
        return pandas.DataFrame(tensors(split).tensors[0].numpy())


class AllSplits(Good):
    """Returns all splits at once, like a DatasetDict."""

    def data(self, split: Split) -> Any:
        return {"train": tensors(split), "test": tensors(split)}


class EmptyCell(Good):
    """The data have a missing value, as tables do."""

    def data(self, split: Split) -> Any:
        whole = tensors(split)
        if split is Split.TEST:
            whole.tensors[0][17, 2] = torch.nan
        return whole


class FilledCell(EmptyCell):
    """The loss skips missing values unless all are missing."""

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        inputs, targets = batch
        return cross_entropy(model(inputs), targets, reduction="none").nanmean()

    def metrics(self, model: nn.Module, batch: Any) -> Mapping[str, MetricValue]:
        return {"loss": self.loss(model, batch)}


class CachedModel(Good):
    """Returns the same model object every time."""

    def __init__(self) -> None:
        self.made = super().model()

    def model(self, width: int = 4) -> nn.Module:
        return self.made


class Normed(Good):
    """Cannot be trained on a single sample."""

    def model(self, width: int = 4) -> nn.Module:
        return nn.Sequential(nn.Linear(INPUTS, width), nn.BatchNorm1d(width), nn.Linear(width, CLASSES))


class Centered(Good):
    """Its loss has weights that no optimizer sees."""

    def __init__(self) -> None:
        self.centres = nn.Linear(CLASSES, CLASSES)

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return cross_entropy(self.centres(model(batch[0])), batch[1])


class InputGradients(Good):
    """Differentiates with respect to its inputs, which fails in evaluation, where autograd is off."""

    def data(self, split: Split) -> Any:
        inputs, targets = tensors(split).tensors
        return TensorDataset(inputs.requires_grad_(), targets)

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        with torch.enable_grad():
            outputs = model(batch[0])
            (slope,) = torch.autograd.grad(outputs.sum(), batch[0], create_graph=True)
        return cross_entropy(outputs, batch[1]) + slope.square().mean()


class EmptyTest(Good):
    def data(self, split: Split) -> Any:
        return tensors(split, 0 if split is Split.TEST else 40)


class OneTest(Good):
    def data(self, split: Split) -> Any:
        return tensors(split, 1 if split is Split.TEST else 40)


class EmptyValidation(Good):
    def data(self, split: Split) -> Any:
        return tensors(split, 0 if split is Split.VALIDATION else 40)


class EmptyTrain(Good):
    def data(self, split: Split) -> Any:
        return tensors(split, 0 if split is Split.TRAIN else 40)


class BuggyMetric(Good):
    def metrics(self, model: nn.Module, batch: Any) -> dict[str, float]:
        return {"f1": batch["targets"].mean().item()}


class StringMetric(Good):
    def metrics(self, model: nn.Module, batch: Any) -> dict[str, Any]:
        return {"confusion": torch.zeros(3, 3)}


class NoneMetric(Good):
    def metrics(self, model: nn.Module, batch: Any) -> Any:
        return None


class OwnMetric(Good):
    def metrics(self, model: nn.Module, batch: Any) -> dict[str, float]:
        return {"recall": 0.5, "precision": 0.25}


class RareMetric(Good):
    """Returns one metric only for a batch that has the second sample."""

    def metrics(self, model: nn.Module, batch: Any) -> dict[str, float]:
        second = self.data(Split.VALIDATION)[1][0]
        return {"loss": 1.0} | ({"recall": 1.0} if bool((batch[0] == second).all(dim=1).any()) else {})


class Stream(IterableDataset[Any]):
    def __iter__(self) -> Iterator[Any]:
        return iter(tensors())


class Streamed(Good):
    def data(self, split: Split) -> Any:
        return Stream()


class Loaded(Good):
    def data(self, split: Split) -> Any:
        return DataLoader(tensors(split), batch_size=8)


class UnreadableData(Dataset[Any]):
    """One of its files cannot be read."""

    def __len__(self) -> int:
        return 40

    def __getitem__(self, index: int) -> Any:
        if index == 13:
            raise OSError("13.png is truncated")
        return tensors()[index]


class UnreadableValidation(Good):
    def data(self, split: Split) -> Any:
        return UnreadableData() if split is Split.VALIDATION else tensors(split)


class UnreadableLabels(UnreadableData):
    """Reading its labels fails, which matters only for a partition by label."""

    def __getitem__(self, index: int) -> Any:
        return tensors()[index]

    @property
    def labels(self) -> Any:
        raise RuntimeError("not downloaded")


class Unlabeled(Good):
    def data(self, split: Split) -> Any:
        return UnreadableLabels()


class Nothing(Good):
    def data(self, split: Split) -> Any:
        return None


class Endless(Dataset[Any]):
    def __getitem__(self, index: int) -> Any:
        return tensors()[index]


class WithoutLength(Good):
    def data(self, split: Split) -> Any:
        return Endless()


class Uneven(Good):
    def data(self, split: Split) -> Any:
        return [(torch.zeros(number + 1), 0) for number in range(9)]


class MutatingCollate(Good):
    """Its collate function removes the labels from samples that the dataset caches."""

    def data(self, split: Split) -> Any:
        inputs, targets = tensors(split).tensors
        return [{"x": x, "y": y} for x, y in zip(inputs, targets, strict=True)]

    def collate(self, samples: list[Any]) -> Any:
        targets = torch.stack([sample.pop("y", torch.tensor(0)) for sample in samples])
        return torch.stack([sample["x"] for sample in samples]), targets


class Shrinking(Good):
    """Its epochs are shorter than its data."""

    def order(self, data: Any, samples: Tensor) -> Tensor:
        return samples[:-1]


class Unseeded(Good):
    """Its sample order differs in every process."""

    def order(self, data: Any, samples: Tensor) -> Tensor:
        return samples[torch.randperm(len(samples), generator=GENERATOR)]


class Nondeterministic(Good):
    """Uses an operation that has no deterministic implementation on any device."""

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        inputs, targets = batch
        kept = torch.ones(len(inputs)).put_(torch.tensor([0]), torch.ones(1))
        return cross_entropy(model(inputs) * kept[:, None], targets)


class Double(Good):
    def data(self, split: Split) -> Any:
        inputs, targets = tensors(split).tensors
        return TensorDataset(inputs.double(), targets)


class MixedDtypes(Good):
    def model(self, width: int = 4) -> nn.Module:
        return nn.Sequential(nn.Linear(INPUTS, width), nn.Linear(width, CLASSES).half())


class WordParameter(Good):
    def model(self, width: int = 4) -> nn.Module:
        model = super().model(width)
        model.register_parameter("table", nn.Parameter(torch.zeros(3, dtype=torch.uint16), requires_grad=False))
        return model


class Lazy(Good):
    def model(self, width: int = 4) -> nn.Module:
        return nn.Sequential(nn.LazyLinear(CLASSES))


class NoModule(Good):
    def model(self, width: int = 4) -> Any:
        return lambda inputs: inputs


class PerSample(Good):
    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        inputs, targets = batch
        return nn.functional.cross_entropy(model(inputs), targets, reduction="none")


class Detached(Good):
    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return super().loss(model, batch).detach()


class Plain(Good):
    def loss(self, model: nn.Module, batch: Any) -> Any:
        return super().loss(model, batch).item()


class NotANumber(Good):
    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return super().loss(model, batch) * float("nan")


class Raises(Good):
    def data(self, split: Split) -> Any:
        raise FileNotFoundError(f"no {split}.parquet")


class Exits(Good):
    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        raise SystemExit(3)


class Regression(Good):
    """Has one target value per sample and no classes."""

    def data(self, split: Split) -> Any:
        inputs, targets = tensors(split).tensors
        return TensorDataset(inputs, targets.float())

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        inputs, targets = batch
        return mse_loss(model(inputs)[:, 0], targets)

    def metrics(self, model: nn.Module, batch: Any) -> dict[str, float]:
        return {"loss": self.loss(model, batch).item()}


class DictOutput(Good):
    """A classifier whose model returns its scores in a dict, under a key other than `logits`."""

    def model(self, width: int = 4) -> nn.Module:
        model = super().model(width)
        model.register_forward_hook(lambda _, inputs, logits: {"scores": logits})
        return model

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return nn.functional.cross_entropy(model(batch[0])["scores"], batch[1])

    def metrics(self, model: nn.Module, batch: Any) -> dict[str, float]:
        return {"loss": self.loss(model, batch).item()}


class Price(Regression):
    """A regression task that keeps the default metrics, which expect classes."""

    metrics = Task.metrics

    def model(self, width: int = 4) -> nn.Module:
        return nn.Linear(INPUTS, 1)


class WeightedLoss(Good):
    """Has a weighted loss, and whole-split metrics that need more than eight samples."""

    def loss(self, model: nn.Module, batch: Any) -> Weighted:
        inputs, targets = batch
        return Weighted(cross_entropy(model(inputs), targets), (targets > 0).sum())

    def metrics(self, model: nn.Module, batch: Any) -> Mapping[str, MetricValue]:
        inputs, targets = batch
        hits = (model(inputs).argmax(dim=1) == 0) & (targets == 9)
        return {"loss": self.loss(model, batch), "recall": Weighted.of_sums(hits.sum(), 0), "targets": Each(targets)}

    def summary(self, figures: Mapping[str, Any]) -> Mapping[str, float]:
        if len(figures["targets"]) < 10:
            raise ValueError("too few")
        return {"auc": 0.5}


class FailingSummary(WeightedLoss):
    def summary(self, figures: Mapping[str, Any]) -> Mapping[str, float]:
        raise ValueError("Only one class present in y_true")


class OddWeight(Good):
    def loss(self, model: nn.Module, batch: Any) -> Weighted:
        inputs, targets = batch
        return Weighted(cross_entropy(model(inputs), targets), -1)


class FailsAtOneWidth(Good):
    """The model of width 5 fails, but only in its forward pass."""

    def model(self, width: int = 4) -> nn.Module:
        return nn.Sequential(nn.Linear(INPUTS, width), nn.Linear(width + (width == 5), CLASSES))
