"""Techniques implemented in `Task.loss`. Their settings are class attributes: subclass to change them."""

from math import log

import torch
from torch import Tensor, nn
from torch.func import functional_call
from torch.nn.functional import binary_cross_entropy_with_logits, cross_entropy, logsigmoid
from torch.utils.data import TensorDataset

from examples.techniques.digits import Digits, load_digits
from ripieno import Split


class NormLoss(Digits):
    """Pull the weights of each output unit toward norm 1. Use it in place of weight decay.

    Source: Norm Loss: An efficient yet effective regularization method for deep neural networks.
    """

    strength = 0.01

    def loss(self, model, batch):
        norms = torch.cat([weight.flatten(1).norm(dim=1) for weight in model.parameters() if weight.dim() > 1])
        return super().loss(model, batch) + self.strength * (1 - norms).square().sum()


class SpectralDecoupling(Digits):
    """Penalize the logits in place of the weights, so that one strong feature does not starve the others.

    Source: Gradient Starvation: A Learning Proclivity in Neural Networks.
    """

    strength = 0.01

    def loss(self, model, batch):
        logits = model(batch[0])
        return cross_entropy(logits, batch[1]) + self.strength / 2 * logits.square().sum(dim=1).mean()


@torch.enable_grad()
def compute_input_gradient(model: nn.Module, inputs: Tensor, labels: Tensor, create_graph: bool = False) -> Tensor:
    """Return the gradient of each sample's loss with respect to its input."""
    inputs = inputs.detach().requires_grad_()
    loss = cross_entropy(model(inputs), labels, reduction="sum")
    return torch.autograd.grad(loss, inputs, create_graph=create_graph)[0]


class AdversarialTraining(Digits):
    """The baseline of the next two tasks: train on inputs perturbed by projected gradient ascent (PGD)."""

    radius, steps = 0.2, 3

    def perturb(self, model, inputs, labels):
        delta = torch.zeros_like(inputs)
        for _ in range(self.steps):
            ascent = 2 * self.radius / self.steps * compute_input_gradient(model, inputs + delta, labels).sign()
            delta = (delta + ascent).clamp(-self.radius, self.radius)
        return inputs + delta

    def loss(self, model, batch):
        return cross_entropy(model(self.perturb(model, *batch)), batch[1])

    def metrics(self, model, batch):
        inputs, labels = batch
        clean, perturbed = model(inputs), model(self.perturb(model, inputs, labels))
        return {
            "loss": cross_entropy(perturbed, labels).item(),
            "accuracy": (clean.argmax(1) == labels).float().mean().item(),
            "robust_accuracy": (perturbed.argmax(1) == labels).float().mean().item(),
        }


class AdversarialWeightPerturbation(AdversarialTraining):
    """Take the gradient at weights that one ascent step has moved by `gamma` times each layer's norm.

    Source: Adversarial Weight Perturbation Helps Robust Generalization.
    """

    gamma = 0.01

    @torch.enable_grad()
    def loss(self, model, batch):
        inputs, labels = self.perturb(model, *batch), batch[1]
        weights = {name: weight for name, weight in model.named_parameters() if weight.dim() > 1}
        gradients = torch.autograd.grad(cross_entropy(model(inputs), labels), [*weights.values()])
        perturbed = {
            name: weight + self.gamma * weight.detach().norm() * gradient / (gradient.norm() + 1e-20)
            for (name, weight), gradient in zip(weights.items(), gradients, strict=True)
        }
        return cross_entropy(functional_call(model, perturbed, inputs), labels)


class DoublyRobust(AdversarialTraining):
    """Minimize r·log mean exp(loss / r) of perturbed samples, which weights each by exp(loss / r).

    A log barrier keeps the perturbation in its box, so the gradient also flows through the perturbation. The mean
    inside the logarithm is a running average. These two details were not checked against the paper's formulas.

    Source: Sow et al., Doubly Robust Instance-Reweighted Adversarial Training.
    """

    temperature, barrier, momentum = 2.0, 0.001, 0.9

    def model(self, width: int = 64):
        model = super().model(width)
        model.register_buffer("normalizer", torch.zeros(()))  # averaged across workers
        return model

    def loss(self, model, batch):
        inputs, labels = batch
        gradient = compute_input_gradient(model, self.perturb(model, inputs, labels), labels, create_graph=True)
        # the maximum of slope·δ + barrier·log(radius² - δ²)
        delta = gradient * self.radius**2 / (self.barrier + (self.barrier**2 + (gradient * self.radius) ** 2).sqrt())
        mean = (cross_entropy(model(inputs + delta), labels, reduction="none") / self.temperature).exp().mean()
        running = mean.detach().lerp(model.normalizer, self.momentum * (model.normalizer > 0).to(mean.dtype))
        if model.training:
            model.normalizer.copy_(running)
        return self.temperature * (mean.detach().log() + (mean - mean.detach()) / running)


def solve_pareto_weights(gradients: Tensor, guide: Tensor | None) -> Tensor:
    """Return convex weights of the objectives' gradients [M, P], by linear programming.

    With a `guide` [P], the combination follows it as far as possible: it may raise only objectives that conflict with
    the guide or agree with it less than the best one does. Without a guide, it raises no objective.
    """
    from scipy.optimize import linprog

    gram = (gradients @ gradients.T).double().cpu()
    gain, floor = gram.sum(dim=1), torch.zeros(len(gram), dtype=gram.dtype)
    if guide is not None:
        gain = (gradients @ guide).double().cpu()
        if gain.max() > 0:
            floor = gain.where(gain <= 0, -torch.inf).index_fill(0, gain.argmax(), 0)
    rows, scale = floor.isfinite(), gram.max().clamp_min(1e-30)
    result = linprog(*((-part / scale).numpy() for part in (gain, gram[rows], floor[rows])), [[1.0] * len(gram)], [1.0])
    return torch.from_numpy(result.x).to(gradients)


def shift_domain(images: Tensor) -> Tensor:
    """Convert digits to the target domain by blurring them to the right."""
    return 0.4 * images + 0.6 * images.roll(1, dims=-1)


class DomainNet(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.features = nn.Sequential(nn.Flatten(), nn.Linear(64, width), nn.ReLU())
        self.head, self.domain, self.domain_by_class = nn.Linear(width, 10), nn.Linear(width, 1), nn.Linear(width, 10)

    def forward(self, images):
        return self.head(self.features(images))

    def refine(self, features):
        """Return p(class | x, target domain), by Bayes' rule from the class-wise domain discriminators."""
        return (self.head(features).log_softmax(1) + logsigmoid(self.domain_by_class(features)).detach()).softmax(1)

    def mimic_target_loss(self, images):
        """Return log(classes) minus the mutual information between unlabeled inputs and their predictions."""
        probabilities = self.refine(self.features(images)).clamp_min(1e-12)
        entropy = torch.special.entr
        return log(10) - entropy(probabilities.mean(0)).sum() + entropy(probabilities).sum(1).mean()

    def compute_head_losses(self, source, labels, target):
        """Return the classification loss and the domain discriminator's loss, given features."""
        is_target = torch.cat((torch.zeros_like(source[:, :1]), torch.ones_like(target[:, :1])))
        domain_loss = binary_cross_entropy_with_logits(self.domain(torch.cat((source, target))), is_target)
        return cross_entropy(self.head(source), labels), domain_loss


class ParetoAdaptation(Digits):
    """Adversarial domain adaptation in which held-out target data chooses the weights of three objectives.

    Each worker solves for the weights on its own batch.

    Source: Pareto Domain Adaptation.
    """

    def model(self, width: int = 64):
        return DomainNet(width)

    def data(self, split: Split):
        """Pair each labeled source image with two unlabeled target images, of which the second is held out."""
        images, labels = load_digits(split)
        indices, cut = torch.arange(len(images)), len(images) * 9 // 10
        target = shift_domain(images)
        return TensorDataset(images, labels, target[(indices + 1) % cut], target[cut + indices % (len(images) - cut)])

    @torch.enable_grad()
    def loss(self, model, batch):
        images, labels, unlabeled, held_out = batch
        shared, source, target = [*model.features.parameters()], model.features(images), model.features(unlabeled)
        class_loss, domain_loss = model.compute_head_losses(source, labels, target)
        losses = (class_loss, -domain_loss, model.mimic_target_loss(unlabeled), model.mimic_target_loss(held_out))
        flatten = nn.utils.parameters_to_vector
        gradients = torch.stack([flatten(torch.autograd.grad(loss, shared, retain_graph=True)) for loss in losses])
        weights = solve_pareto_weights(gradients[:3], gradients[3] if losses[3] > 0.001 else None)
        surrogate = flatten(shared) @ (3 * weights @ gradients[:3])  # has the combination as its gradient

        source, target = source.detach(), target.detach()
        by_class = logsigmoid(-model.domain_by_class(source)).gather(1, labels[:, None]).mean()
        by_class += (model.refine(target).detach() * logsigmoid(model.domain_by_class(target))).sum(1).mean()
        return sum(model.compute_head_losses(source, labels, target)) - by_class + surrogate - surrogate.detach()

    def metrics(self, model, batch):
        logits, labels = model(shift_domain(batch[0])), batch[1]
        return {"loss": cross_entropy(logits, labels).item(), "accuracy": (logits.argmax(1) == labels).float().mean()}
