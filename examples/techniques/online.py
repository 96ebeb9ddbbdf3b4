"""Learning from a stream that drifts. Samples are seen once and in order, so use `workers: 1` and `epochs: 1`."""

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import TensorDataset

from examples.techniques.digits import load_digits
from ripieno import Split, Task


class KalmanHead(nn.Module):
    """A Gaussian posterior over linear weights that drift toward their prior: w ← γ·w + noise."""

    def __init__(self, features: int, classes: int) -> None:
        super().__init__()
        self.prior_variance, self.noise_variance = 1 / features, 1 / classes
        self.forgetting = nn.Parameter(torch.tensor(-6.0))  # γ² = sigmoid(-forgetting)
        self.calibration = nn.Parameter(torch.tensor(5.0))
        self.register_buffer("mean", torch.zeros(features, classes))
        self.register_buffer("covariance", self.prior_variance * torch.eye(features))

    def forward(self, features):
        return self.calibration * features @ self.mean

    def observe(self, features: Tensor, label: Tensor) -> Tensor:
        """Return the negative log predictive probability of one sample's label, and then learn from the sample."""
        gamma2, identity = torch.sigmoid(-self.forgetting), torch.eye(len(features)).to(features)
        mean = gamma2.sqrt() * self.mean
        covariance = gamma2 * self.covariance + (1 - gamma2) * self.prior_variance * identity
        logits, spread = features @ mean, covariance @ features
        samples = logits + (features @ spread).sqrt() * torch.randn(32, len(logits), device=logits.device)
        loss = -(self.calibration * samples).softmax(dim=1)[:, label].mean().log()
        if self.training:
            gain = spread / (features @ spread + self.noise_variance)
            self.mean = (mean + gain.outer(functional.one_hot(label, len(logits)) - logits)).detach()
            self.covariance = (covariance - gain.outer(spread)).detach()
        return loss


class KalmanFilter(Task):
    """A Kalman filter fits a linear head on fixed features. The optimizer learns only how fast it forgets.

    The stream's labels shift by one halfway through. Validation uses the shifted labels.

    Source: Titsias et al., Kalman Filter for Online Classification of Non-Stationary Data, arXiv:2306.08448.
    """

    def model(self):
        return KalmanHead(64, 10)

    def data(self, split: Split):
        images, labels = load_digits(split)
        is_late = torch.arange(len(labels)) >= (len(labels) // 2 if split is Split.TRAIN else 0)
        return TensorDataset(images.flatten(1), (labels + is_late) % 10)

    def order(self, data, samples):
        return samples.sort().values

    def loss(self, model, batch):
        return torch.stack([model.observe(*sample) for sample in zip(*batch, strict=True)]).mean()


CONTEXT, HORIZON, VARIABLES = 8, 2, 3


class OnlineEnsemble(nn.Module):
    """Two forecasters of [B, variables, horizon]: one reads each variable alone, and one reads all of them."""

    def __init__(self, rate: float) -> None:
        super().__init__()
        self.across_time = nn.Linear(CONTEXT, HORIZON)
        self.across_variables = nn.Linear(VARIABLES * CONTEXT, VARIABLES * HORIZON)
        self.policy = nn.Sequential(nn.Linear(3 * HORIZON, 16), nn.Tanh(), nn.Linear(16, 2))
        self.rate = rate
        self.register_buffer("total_losses", torch.zeros(VARIABLES, 2))
        self.register_buffer("correction", torch.zeros(VARIABLES, 2))

    def forecast(self, context):
        """Return both forecasts, [B, variables, 2, horizon]."""
        joint = self.across_variables(context.flatten(1)).unflatten(1, (VARIABLES, HORIZON))
        return torch.stack((self.across_time(context), joint), dim=2)

    def weigh(self, forecasts, correction=0):
        """Multiply the forecasts by their exponentiated-gradient weights, with a correction to the logits."""
        return forecasts * (correction - self.rate * self.total_losses).softmax(dim=-1)[..., None]

    def forward(self, context):
        return self.weigh(self.forecast(context), self.correction).sum(dim=2)


class OneNet(Task):
    """Mix forecasters by long-term weights, plus a short-term correction that a policy derives from the last outcome.

    The forecasters are linear here, and convolutional in the paper.

    Source: OneNet: Enhancing Time Series Forecasting Models under Concept Drift by Online Ensembling.
    """

    def model(self, rate: float = 0.1):
        return OnlineEnsemble(rate)

    def data(self, split: Split):
        """Generate series that follow their own past for 200 steps, then another variable's past, and so on."""
        generator = torch.Generator().manual_seed([*Split].index(split))
        series = 0.3 * torch.randn(800 if split is Split.TRAIN else 100, VARIABLES, generator=generator)
        for time in range(1, len(series)):
            series[time] += 0.9 * series[time - 1].roll(time // 200 % 2 if split is Split.TRAIN else 1)
        return TensorDataset(*series.unfold(0, CONTEXT + HORIZON, HORIZON).split((CONTEXT, HORIZON), dim=2))

    def order(self, data, samples):
        return samples.sort().values

    def loss(self, model, batch):
        forecasts, targets = model.forecast(batch[0]), batch[1]
        errors = (forecasts - targets[:, :, None]).square().mean(dim=3)
        correction = model.policy(torch.cat((model.weigh(forecasts.detach()).flatten(2), targets), dim=2))
        policy_loss = functional.mse_loss(model.weigh(forecasts.detach(), correction).sum(dim=2), targets)
        if model.training:
            model.total_losses = model.total_losses + errors.detach().sum(dim=0)
            model.correction = correction[-1].detach()
        return errors.mean(dim=(0, 1)).sum() + policy_loss

    def metrics(self, model, batch):
        return {"loss": functional.mse_loss(model(batch[0]), batch[1]).item()}
