"""Token and FLOP counts per sample."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import Dataset

from ripieno.testing.example_tasks import Digits
from ripieno.trainers import Context, Split, run_kind
from ripieno.trainers.tasks.metrics import count_tokens
from ripieno.trainers.training.flops_and_latency import PEAK_FLOPS, get_peak_flops

TEXT = torch.zeros(4, 7, dtype=torch.int64)
PADDED = {"input_ids": TEXT, "attention_mask": torch.arange(7) < torch.tensor([[7], [5], [7], [1]])}


@pytest.mark.parametrize(
    ("batch", "tokens"),
    [
        ([TEXT, TEXT], 28),
        ({"input_ids": TEXT}, 28),
        (PADDED, 20),
        ([torch.zeros(4, 7), TEXT], 0),
        ([torch.zeros(4, 7, 7, dtype=torch.int64), TEXT], 0),
        ({"pixels": TEXT}, 0),
        (object(), 0),
    ],
)
def test_integer_rows_count_as_tokens_except_for_padding(batch: Any, tokens: int) -> None:
    assert count_tokens(batch) == tokens


class Words(Digits):
    """An embedding and a 3 x 10 layer applied to five words, in samples of unequal length."""

    def model(self) -> nn.Module:
        return nn.Sequential(nn.Embedding(20, 3), nn.Linear(3, 10), nn.Flatten(), nn.AvgPool1d(5))

    def data(self, split: Split) -> Dataset[Any]:
        return [torch.arange(3 + number % 3) for number in range(12)]  # type: ignore[return-value]

    def collate(self, samples: list[Tensor]) -> Any:
        return pad_sequence([*samples, torch.zeros(5, dtype=torch.int64)], batch_first=True)[:-1], torch.tensor(
            [1] * len(samples)
        )


def test_gpu_names_are_matched_by_whole_words(monkeypatch: pytest.MonkeyPatch) -> None:
    names = iter(["NVIDIA A100-SXM4-80GB", "NVIDIA L4", "NVIDIA L40", "NVIDIA A10G"])
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda device: next(names))
    assert [get_peak_flops(torch.device("cuda")) for _ in range(4)] == [312e12, 121e12, 0, 0]


def test_flops_per_sample_are_reported_if_the_devices_peak_is_known(monkeypatch: pytest.MonkeyPatch) -> None:
    params = {"splits": ["train"], "model": {}, "batch_size": 4, "micro_batch_size": 2}
    _, metrics = run_kind("prepare", {}, params, Context(Words(), 0).for_work(-1))
    assert "operations" not in metrics
    monkeypatch.setitem(PEAK_FLOPS, "cpu", 1e12)
    _, metrics = run_kind("prepare", {}, params, Context(Words(), 0).for_work(-1))
    assert {name: metrics[name] for name in ("tokens", "operations", "peak")} == {
        "tokens": 5,
        "operations": 5 * 3 * 10 * 6,  # a product and a sum, forward, for the weights and for what is below
        "peak": 1e12,
    }
