"""Techniques in which a stage reads the previous one: sample reweighting, active learning and distillation.

A "Stages" line lists the tasks to train in order, under the spec's `then` key; stages.yaml is an example. "predict" is
the stage `predict: {split: train}`. "(input)" marks a stage with `previous: input`, which starts from new weights and
reads the previous stage through `self.previous`.
"""

from functools import cached_property

import torch
from sklearn.cluster import kmeans_plusplus
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

from examples.techniques.digits import Digits, load_digits
from ripieno import Split, Task


def make_rng(split: Split):
    return torch.Generator().manual_seed(list(Split).index(split))


def call(model: nn.Module, inputs):
    """Run the model on its own device, with inputs and outputs on the CPU."""
    return model(inputs.to(next(model.parameters()).device)).cpu()


def distill(logits, teacher_logits, temperature: float = 2.0, class_weights=1.0):
    targets = functional.normalize((teacher_logits / temperature).softmax(1) * class_weights, p=1)
    return functional.cross_entropy(logits / temperature, targets) * temperature**2


# -- noisy labels -----------------------------------------------------------------------------------------------------


class NoisyDigits(Digits):
    """The first stage: 30% of the training labels are replaced by another class."""

    def data(self, split: Split):
        (images, labels), rng = load_digits(split), make_rng(split)
        flipped = (torch.rand(len(labels), generator=rng) < 0.3) & (split is Split.TRAIN)
        return TensorDataset(images, (labels + flipped * torch.randint(1, 10, labels.shape, generator=rng)) % 10)

    def predict(self, model, batch):
        return {**super().predict(model, batch), "features": model[:-1](batch[0])}


class Rent(NoisyDigits):
    """Resample each batch by f_y / (Tᵀf)_y, for the label transition matrix T.

    Stages: NoisyDigits, predict, Rent (input).
    Source: Bae et al. 2024, Dirichlet-based Per-Sample Weighting by Transition Matrix for Noisy Label Learning.
    """

    concentration = 0.0
    """Dirichlet concentration of the weights. 0 is resampling (RENT), and large values approach reweighting."""

    @cached_property
    def transition(self):
        """T[i, j] = p(label j | class i), read from the samples that are most certainly of class i."""
        probabilities = self.previous.column("probabilities")
        return probabilities[probabilities.topk(30, dim=0).indices].mean(0)

    def weigh(self, logits, labels):
        clean = logits.detach().softmax(1)
        weights = (clean / (clean @ self.transition.to(clean))).gather(1, labels[:, None])[:, 0] + 1e-12
        return weights / weights.sum()

    def loss(self, model, batch):
        logits, labels = model(batch[0]), batch[1]
        weights, losses = self.weigh(logits, labels), functional.cross_entropy(logits, labels, reduction="none")
        if not self.concentration:
            return losses[torch.multinomial(weights, len(labels), replacement=True)].mean()
        return torch.distributions.Dirichlet(self.concentration * weights).sample((len(labels),)).mean(0) @ losses


def select_moderate_coreset(features, labels, fraction: float):
    """Return, for each class, the samples whose distance from its center is closest to the median distance."""
    indices = []
    for label in labels.unique():
        members = (labels == label).nonzero()[:, 0]
        distances = (features[members] - features[members].median(0).values).norm(dim=1)
        indices.append(members[(distances - distances.median()).abs().argsort()[: round(fraction * len(members))]])
    return torch.cat(indices)


@torch.enable_grad()
def learn_meta_weights(features, labels, clean_features, clean_labels, steps: int = 150):
    """Meta-Weight-Net: learn loss → weight, so that a weighted step of a linear head lowers its loss on clean data."""
    weight_net = nn.Sequential(nn.Linear(1, 16), nn.ReLU(), nn.Linear(16, 1), nn.Sigmoid(), nn.Flatten(0))
    optimizer, head = torch.optim.Adam(weight_net.parameters(), 0.01), torch.zeros(features.shape[1], 10)
    lr = 20 / features.square().sum(1).mean()
    for _ in range(steps):
        losses = functional.cross_entropy(features @ head.requires_grad_(), labels, reduction="none")
        weights = weight_net(losses.detach()[:, None])
        (gradient,) = torch.autograd.grad(weights @ losses / weights.sum(), head, create_graph=True)
        stepped = head - lr * gradient
        optimizer.zero_grad()
        functional.cross_entropy(clean_features @ stepped, clean_labels).backward()
        optimizer.step()
        head = stepped.detach()
    return (weights / weights.mean()).detach()


class Reweighted:
    """A mixin that multiplies each training sample's loss by `self.weights`."""

    def data(self, split: Split):
        inputs, targets = super().data(split).tensors
        return TensorDataset(inputs, self.weights if split is Split.TRAIN else torch.ones(len(inputs)), targets)

    def loss(self, model, batch):
        inputs, weights, targets = batch
        criterion = functional.mse_loss if targets.is_floating_point() else functional.cross_entropy
        return (weights * criterion(model(inputs), targets, reduction="none").flatten()).mean()

    def metrics(self, model, batch):
        if batch[2].is_floating_point():
            return {"loss": self.loss(model, batch)}
        return {"accuracy": (model(batch[0]).argmax(1) == batch[2]).float().mean()}


class CoresetWeights(Reweighted, NoisyDigits):
    """Learn weights on a coreset, and give each sample the weight of its nearest neighbor there.

    Stages: NoisyDigits, predict, CoresetWeights (input).
    Source: Jafari et al. 2024, The Power of Few, arXiv:2403.12166.
    """

    fraction = 0.1

    @cached_property
    def weights(self):
        features, labels = self.previous.column("features"), self.previous.column("target")
        coreset = select_moderate_coreset(features, labels, self.fraction)
        images, clean_labels = load_digits(Split.VALIDATION)
        clean = call(self.previous.model[:-1], images[:100]), clean_labels[:100]
        learned = learn_meta_weights(features[coreset], labels[coreset], *clean)
        return learned[torch.cdist(features, features[coreset]).argmin(1)]


# -- distribution shift -----------------------------------------------------------------------------------------------

PERIODS, DRIFT = 8, 0.25


class Drifting(Task):
    """A line is fitted to y = x², where x drifts with the period. Evaluation is in the last period."""

    def model(self):
        return nn.Linear(1, 1)

    def draw(self, split: Split):
        """Return x [N, 1] and its period [N]."""
        periods = torch.arange(2000) % PERIODS if split is Split.TRAIN else torch.full((500,), PERIODS - 1)
        return (DRIFT * periods + torch.randn(len(periods), generator=make_rng(split)))[:, None], periods

    def data(self, split: Split):
        inputs, _ = self.draw(split)
        return TensorDataset(inputs, inputs.square())

    def loss(self, model, batch):
        return functional.mse_loss(model(batch[0]), batch[1])


class Propensity(Drifting):
    """Learn g with g(x, t) - g(x, t') = log p_t(x) / p_t'(x), by classifying a sample's period against a random one."""

    def model(self):
        return nn.Sequential(nn.Linear(2, 32), nn.Tanh(), nn.Linear(32, 1))

    def data(self, split: Split):
        inputs, periods = self.draw(Split.TRAIN)
        return TensorDataset(inputs, periods[:, None].float())

    def compute_log_ratio(self, model, batch, periods):
        inputs, t = batch
        return (model(torch.cat([inputs, periods / PERIODS], 1)) - model(torch.cat([inputs, t / PERIODS], 1)))[:, 0]

    def loss(self, model, batch):
        return functional.softplus(self.compute_log_ratio(model, batch, torch.randint_like(batch[1], PERIODS))).mean()

    def metrics(self, model, batch):
        return {"loss": self.loss(model, batch)}

    def predict(self, model, batch):
        return {"weight": self.compute_log_ratio(model, batch, torch.full_like(batch[1], PERIODS - 1)).exp()}


class TimeVaryingPropensity(Drifting):
    """Sample past data by exp(g(x, now) - g(x, t)).

    Stages: Propensity, predict, TimeVaryingPropensity (input).
    Source: Fakoor et al. 2022, Time-Varying Propensity Score, arXiv:2210.01422.
    """

    def order(self, data, samples):
        return samples[torch.multinomial(self.previous.column("weight")[samples], len(samples), replacement=True)]


class Experiment(Drifting):
    """The shared log of an A/B test, in which the two arms' recommendations produce different x."""

    def draw(self, split: Split):
        """Return x [N, 1] and whether it is from the treatment arm [N]. Evaluation is on that arm."""
        treated = torch.arange(2000) % 2 if split is Split.TRAIN else torch.ones(500, dtype=torch.int64)
        return (1.5 * treated + torch.randn(len(treated), generator=make_rng(split)))[:, None], treated


class ArmClassifier(Task):
    def model(self):
        return nn.Linear(1, 2)

    def data(self, split: Split):
        return TensorDataset(*Experiment().draw(Split.TRAIN))


class WeightedArm(Reweighted, Experiment):
    """Train one arm's model on both arms' data, weighted by p(arm | x) / p(arm).

    Stages: ArmClassifier, predict, WeightedArm (input).
    Source: Si 2023, Tackling Interference Induced by Data Training Loops in A/B Tests.
    """

    arm = 1

    @cached_property
    def weights(self):
        share = (self.previous.column("target") == self.arm).float().mean()
        return self.previous.column("probabilities")[:, self.arm] / share


class TargetShift(Drifting):
    """The first stage: p(x | y) stays the same, but y is N(0, 1) in training and N(0.7, 0.6²) afterwards."""

    def data(self, split: Split):
        targets, noise = torch.randn(2, 600, 1, generator=make_rng(split))
        targets = targets if split is Split.TRAIN else 0.7 + 0.6 * targets
        return TensorDataset(targets + 0.7 * noise, targets)


def compute_kernel(points, others):
    """Return a Gaussian kernel matrix, with Silverman's bandwidth."""
    return (-0.5 * ((points[:, None] - others) / (1.06 * points.std() * len(points) ** -0.2)).square()).exp()


class Retasa(Reweighted, TargetShift):
    """Solve E[w(y) | x] = p_new(x) / p_old(x) for w, with Tikhonov regularization.

    The previous model reduces x to one number. Only the inputs of the new data are used.

    Stages: TargetShift, predict, Retasa (input).
    Source: Kim et al. 2024, ReTaSA: A Nonparametric Functional Estimation Approach for Continuous Target Shift.
    """

    @cached_property
    def weights(self):
        old, targets = self.previous.column("prediction"), self.previous.column("target")
        new = call(self.previous.model, TargetShift().data(Split.VALIDATION).tensors[0])[:, 0]
        ratio = compute_kernel(old, new).mean(1) / compute_kernel(old, old).mean(1)
        given_x, given_y = (functional.normalize(compute_kernel(x, x), p=1) for x in (old, targets))
        return (1 + torch.linalg.solve(0.1 * torch.eye(len(old)) + given_y @ given_x, given_y @ (ratio - 1))).relu()


# -- active learning --------------------------------------------------------------------------------------------------


class Learner(nn.Module):
    """A classifier with a second head. The buffer `history` sums its predictions for each training sample."""

    def __init__(self, pool: int) -> None:
        super().__init__()
        self.features = nn.Sequential(nn.Flatten(), nn.Linear(64, 64), nn.ReLU())
        self.head, self.dynamics = nn.Linear(64, 10), nn.Linear(64, 10)
        self.register_buffer("history", torch.zeros(pool, 10))

    def forward(self, images):
        return self.head(self.features(images))

    @property
    def seen(self):
        return self.history.sum(1).cpu() > 0


class ActiveLearning(Task):
    """Train only on labeled samples: 40 at first, and in each later stage also the 30 that `query` chooses."""

    def model(self):
        return Learner(len(load_digits(Split.TRAIN)[1]))

    def data(self, split: Split):
        images, labels = load_digits(split)
        return TensorDataset(images, torch.arange(len(labels)), labels)

    @cached_property
    def labeled(self):
        if self.previous is None:
            return torch.arange(40)
        with torch.no_grad():
            return torch.cat([self.previous.model.seen.nonzero()[:, 0], self.query(self.previous.model.seen, 30)])

    def order(self, data, samples):
        return self.labeled[torch.randperm(len(samples)) % len(self.labeled)]

    def loss(self, model, batch):
        images, indices, labels = batch
        logits = model(images)
        if model.training:
            model.history.index_add_(0, indices, logits.detach().softmax(1))
        return functional.cross_entropy(logits, labels)

    def metrics(self, model, batch):
        return {"accuracy": (model(batch[0]).argmax(1) == batch[2]).float().mean()}


def compute_entropy(logits):
    return -(logits.softmax(1) * logits.log_softmax(1)).sum(1)


class Tidal(ActiveLearning):
    """A second head learns each sample's mean prediction over training; query by its entropy.

    Stages: Tidal, then predict and Tidal (input) for each query.
    Source: Kye et al. 2023, TiDAL: Learning Training Dynamics for Active Learning.
    """

    def loss(self, model, batch):
        loss, dynamics = super().loss(model, batch), functional.normalize(model.history[batch[1]], p=1)
        predicted = model.dynamics(model.features(batch[0])).log_softmax(1)
        return loss + functional.kl_div(predicted, dynamics, reduction="batchmean")

    def predict(self, model, batch):
        return {"entropy": compute_entropy(model.dynamics(model.features(batch[0])))}

    def query(self, labeled, count: int):
        return self.previous.column("entropy").masked_fill(labeled, -1).topk(count).indices


class AnchorAL(ActiveLearning):
    """Score only the unlabeled neighbors of a few anchors per class.

    The pixels stand in for the paper's fixed sentence embeddings.

    Stages: AnchorAL, then AnchorAL (input) for each query.
    Source: Lesci and Vlachos 2024, AnchorAL: Computationally Efficient Active Learning.
    """

    def find_subpool(self, labeled, anchors_per_class: int = 2, neighbors: int = 15, size: int = 150):
        images, labels = load_digits(Split.TRAIN)
        points, anchors = functional.normalize(images.flatten(1)), []
        for label in labels[labeled].unique():
            members = points[labeled & (labels == label)].numpy()
            centers, _ = kmeans_plusplus(members, min(anchors_per_class, len(members)), random_state=int(labeled.sum()))
            anchors.append(torch.from_numpy(centers))
        similarity, indices = (torch.cat(anchors) @ points.T).masked_fill(labeled, -1).topk(neighbors)
        mean = torch.full((len(points),), -1.0)
        mean.scatter_reduce_(0, indices.flatten(), similarity.flatten(), "mean", include_self=False)
        return mean.topk(min(size, len(indices.unique()))).indices

    def query(self, labeled, count: int):
        subpool = self.find_subpool(labeled)
        return subpool[compute_entropy(call(self.previous.model, load_digits(Split.TRAIN)[0][subpool])).topk(count)[1]]


# -- distillation -----------------------------------------------------------------------------------------------------


class Residual(nn.Sequential):
    def __init__(self, width: int = 32) -> None:
        super().__init__(nn.LayerNorm(width), nn.Linear(width, width), nn.GELU(), nn.Linear(width, width))

    def forward(self, inputs):
        return inputs + super().forward(inputs)


def stack(stages):
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 32), *(nn.Sequential(*x) for x in stages), nn.Linear(32, 10))


class Learngene(Digits):
    """Distill into a network whose three stages each repeat one block.

    Stages: Digits, Learngene (input), Descendant.
    Source: Xia et al. 2024, Exploring Learngene via Stage-wise Weight Sharing for Initializing Variable-sized Models.
    """

    def model(self):
        return stack([[Residual()] * 2 for _ in range(3)])

    def loss(self, model, batch):
        logits = model(batch[0])
        return (functional.cross_entropy(logits, batch[1]) + distill(logits, self.previous.model(batch[0]))) / 2


class Descendant(Digits):
    """A network of any depth. All blocks of a stage start as that stage's learngene, and then train separately."""

    def model(self, depth: int = 3):
        return stack([[Residual() for _ in range(depth)] for _ in range(3)])

    def start(self, model, given):
        def find_source(name):
            stage, *rest = name.split(".")
            return ".".join([stage, "0", *rest[1:]]) if len(rest) > 1 else name

        return {name: given[find_source(name)] for name in model.state_dict()}


class OldClasses(Digits):
    """The first stage of FOSTER: the digits 0 to 4."""

    def model(self):
        return nn.Sequential(nn.Flatten(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 5))

    def data(self, split: Split):
        images, labels = load_digits(split)
        return TensorDataset(images[labels < 5], labels[labels < 5])


class NewClasses(Digits):
    """The digits 5 to 9, and ten exemplars of each old class."""

    def data(self, split: Split):
        images, labels = load_digits(split)
        rank_in_class = functional.one_hot(labels).cumsum(0).gather(1, labels[:, None])[:, 0]
        keep = (labels >= 5) | (rank_in_class <= 10) | (split is not Split.TRAIN)
        return TensorDataset(images[keep], labels[keep])

    @cached_property
    def effective_counts(self):
        """The effective number of samples of each class, scaled so that the reciprocals have the mean 1."""
        counts = 1 - 0.95 ** self.data(Split.TRAIN).tensors[1].bincount()
        return counts * counts.reciprocal().mean()


class Boosted(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.old = OldClasses().model().requires_grad_(False)
        self.features = nn.Sequential(nn.Flatten(), nn.Linear(64, 64), nn.ReLU())
        self.residual, self.auxiliary = nn.Linear(64, 10), nn.Linear(64, 10)

    def forward(self, images):
        return functional.pad(self.old(images), (0, 5)) + self.residual(self.features(images))


class FosterBoosting(NewClasses):
    """A new module fits the residual of the frozen old model.

    Stages: OldClasses, FosterBoosting, FosterCompression (input).
    Source: Wang et al. 2022, FOSTER: Feature Boosting and Compression for Class-Incremental Learning.
    """

    def model(self):
        return Boosted()

    def start(self, model, given):
        return {f"old.{name}": tensor for name, tensor in given.items()}

    def loss(self, model, batch):
        images, labels = batch
        logits = model(images)
        aligned = functional.cross_entropy(logits * self.effective_counts.to(logits), labels)
        enhanced = functional.cross_entropy(model.auxiliary(model.features(images)), labels)
        return aligned + enhanced + distill(logits[:, :5], model.old(images))


class FosterCompression(NewClasses):
    """Balanced distillation of the two modules into one backbone, which starts as the old model."""

    def initialise(self, model, batches):
        for new, old in zip(model.parameters(), self.previous.model.old.parameters(), strict=True):
            new[: len(old)] = old

    def loss(self, model, batch):
        logits = model(batch[0])
        return distill(logits, self.previous.model(batch[0]), class_weights=1 / self.effective_counts.to(logits))
