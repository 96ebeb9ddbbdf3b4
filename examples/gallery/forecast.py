"""Time series forecasting: predict a household's power use for one day from the previous two."""

import torch
from torch import nn
from torch.utils.data import TensorDataset

from ripieno import Split, Task

DAYS, CONTEXT, HORIZON = 60, 48, 24
HOURS = {Split.TRAIN: slice(0, 40 * 24), Split.VALIDATION: slice(40 * 24, 50 * 24), Split.TEST: slice(50 * 24, None)}


def generate_power_use(count: int = 8):
    """Generate hourly power use [count, hours], with daily and weekly cycles and autocorrelated noise."""
    rng, hours = torch.Generator().manual_seed(0), torch.arange(DAYS * 24)
    shape = torch.rand(count, 3, 1, generator=rng)
    daily = torch.sin(2 * torch.pi * (hours / 24 + shape[:, 0])) + shape[:, 1] * torch.sin(4 * torch.pi * hours / 24)
    noise = torch.randn(count, DAYS * 24, generator=rng)
    for hour in range(1, DAYS * 24):
        noise[:, hour] = 0.8 * noise[:, hour - 1] + 0.6 * noise[:, hour]
    return daily * (1 + shape[:, 2] * (hours // 24 % 7 >= 5)) + 0.3 * noise


class Forecaster(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.reads, self.says = nn.GRU(1, width, batch_first=True), nn.Linear(width, HORIZON)  # encoder, head

    def forward(self, context):
        return self.says(self.reads(context[:, :, None])[0][:, -1])


class Power(Task):
    def model(self, width: int = 32):
        return Forecaster(width)

    def data(self, split: Split):
        """Return sliding windows. `clients` names each window's household, for the `natural` partition."""
        windows = generate_power_use()[:, HOURS[split]].unfold(1, CONTEXT + HORIZON, 3)
        data = TensorDataset(windows[:, :, :CONTEXT].flatten(0, 1), windows[:, :, CONTEXT:].flatten(0, 1))
        data.clients = torch.arange(len(windows)).repeat_interleave(windows.shape[1])
        return data

    def loss(self, model, batch):
        return (model(batch[0]) - batch[1]).square().mean()
