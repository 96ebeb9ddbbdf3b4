"""A case as a Ripieno task."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from benchmarks.shared_work import models_and_data
from benchmarks.shared_work.cases import MINILM, read_case
from ripieno import Split, Task
from ripieno.huggingface import HuggingFaceTask


class Texts(HuggingFaceTask):
    checkpoint = MINILM

    def __init__(self, case: str) -> None:
        self._case = read_case(case)

    def model(self, **config: Any) -> nn.Module:
        pretrained = super().model(**config, **models_and_data.choose_config(self._case))
        model: nn.Module = models_and_data.select_trained(self._case, pretrained)
        return model

    def data(self, split: Split) -> Any:
        return models_and_data.make_texts(self._case, split.value)


class NoisyImages(TensorDataset):
    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        image, label = (tensor[index] for tensor in self.tensors)
        return image + 0.1 * torch.randn_like(image), label


class Images(Task):
    def __init__(self, case: str) -> None:
        self._case = read_case(case)

    def model(self) -> nn.Module:
        model: nn.Module = models_and_data.load_model(self._case)
        return model

    def data(self, split: Split) -> TensorDataset:
        is_augmented = self._case.obstacle == "augmentation" and split is Split.TRAIN
        return (NoisyImages if is_augmented else TensorDataset)(*models_and_data.load_images(self._case, split.value))
