"""Classification with long-tailed training data and balanced validation data."""

import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

from examples.techniques.digits import Digits, load_digits
from ripieno import Split

COUNTS = (120 * 0.025 ** torch.linspace(0, 1, 10)).round()
"""Training samples per class, from 120 down to 3."""


class LongTail(Digits):
    """The baseline: plain cross entropy."""

    def data(self, split: Split):
        images, labels = load_digits(split)
        rank_in_class = functional.one_hot(labels).cumsum(0).gather(1, labels[:, None])[:, 0]
        keep = rank_in_class <= COUNTS[labels] if split is Split.TRAIN else slice(None)
        return TensorDataset(images[keep], labels[keep])


class EtfNet(nn.Module):
    """An MLP whose fixed head is a simplex equiangular tight frame (ETF). In eval mode, rare classes are scaled up."""

    def __init__(self, width: int, adjustment: float) -> None:
        super().__init__()
        self.features = nn.Sequential(nn.Flatten(), nn.Linear(64, width), nn.ReLU(), nn.Linear(width, width))
        self.register_buffer("head", functional.normalize((torch.eye(10) - 1 / 10) @ torch.eye(10, width)))
        self.register_buffer("scales", (COUNTS / COUNTS.max()) ** -adjustment)

    def forward(self, images):
        logits = self.features(images) @ self.head.T
        return logits if self.training else logits * self.scales


class WeightBalancing(LongTail):
    """One training stage: an ETF head, a penalty on features and multiplicative logit adjustment. Set weight decay too.

    Source: Hasegawa and Sato, Exploring Weight Balancing on Long-Tailed Recognition Problem, arXiv:2305.16573.
    """

    feature_decay = 0.01

    def model(self, width: int = 64, adjustment: float = 0.25):
        return EtfNet(width, adjustment)

    def loss(self, model, batch):
        features = model.features(batch[0])
        penalty = self.feature_decay / 2 * features.square().sum(dim=1).mean()
        return functional.cross_entropy(features @ model.head.T, batch[1]) + penalty


class RoutedExperts(nn.Module):
    def __init__(self, width: int, experts: int) -> None:
        super().__init__()
        self.trunk = nn.Sequential(nn.Flatten(), nn.Linear(64, width), nn.ReLU())
        self.experts = nn.ModuleList(
            nn.Sequential(nn.Linear(width, width // 2), nn.ReLU(), nn.Linear(width // 2, 10)) for _ in range(experts)
        )
        self.summaries = nn.ModuleList(nn.Linear(width, 16) for _ in range(experts - 1))
        self.router = nn.Linear(16 + 5, 1)

    def compute_router_logit(self, index, features, mean_logits):
        """Return the logit that the experts after this one are needed. Only the router gets gradients from it."""
        summary = self.summaries[index](functional.normalize(features.detach())).relu()
        return self.router(torch.cat((summary, mean_logits.detach().topk(5).values), dim=1))[:, 0]

    def route(self, images):
        """Return each sample's mean logits over the experts that it used, and the number of those experts."""
        features = self.trunk(images)
        total = self.experts[0](features)
        used, rows = torch.ones_like(total[:, 0]), torch.arange(len(total), device=total.device)
        for index, expert in enumerate(self.experts[1:]):
            rows = rows[self.compute_router_logit(index, features[rows], total[rows] / (index + 1)) > 0]
            total = total.index_add(0, rows, expert(features[rows]))
            used[rows] += 1
        return total / used[:, None], used

    def forward(self, images):
        return self.route(images)[0]


class Ride(LongTail):
    """Experts on one trunk, pushed apart most on rare classes, and a router that adds experts only when needed.

    The paper trains the router afterwards. Here it trains alongside, without changing the experts' gradients.

    Source: Long-tailed Recognition by Routing Diverse Distribution-Aware Experts.
    """

    diversity, temperature_spread, need_weight = 0.2, 0.05, 20.0

    def model(self, width: int = 64, experts: int = 3):
        return RoutedExperts(width, experts)

    def loss(self, model, batch):
        features, labels = model.trunk(batch[0]), batch[1]
        logits = torch.stack([expert(features) for expert in model.experts])
        means = logits.detach().cumsum(0) / torch.arange(1, len(logits) + 1).to(logits)[:, None, None]
        temperatures = torch.ones(10).lerp(COUNTS / COUNTS.mean(), self.temperature_spread).to(logits)
        temperatures = temperatures / temperatures.max()
        consensus, loss = (means[-1] / temperatures).softmax(1), 0
        for output in logits:
            divergence = functional.kl_div((output / temperatures).log_softmax(1), consensus, reduction="batchmean")
            loss += functional.cross_entropy(output, labels) - self.diversity * temperatures.mean() ** 2 * divergence
        is_correct = means.argmax(2) == labels
        for index in range(len(logits) - 1):
            is_needed = ~is_correct[index] & is_correct[index + 1 :].any(0)
            loss += functional.binary_cross_entropy_with_logits(
                model.compute_router_logit(index, features, means[index]),
                is_needed.to(logits.dtype),
                pos_weight=logits.new_tensor(self.need_weight),
            )
        return loss

    def metrics(self, model, batch):
        return {**super().metrics(model, batch), "experts_used": model.route(batch[0])[1].mean().item()}
