"""Modules that change their own state while they compute."""

from __future__ import annotations

import copy
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, normalize

from tests.trainers.zoo.model_case import CLASSES, Batch, ModelCase, labeled

FEATURES = labeled(6)


class ReassignedBuffers(nn.Module):
    """Replaces its mean buffer with a new tensor in each step."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("mean", torch.zeros(6))
        self.register_buffer("steps", torch.zeros((), dtype=torch.int64))
        self.head = nn.Linear(6, CLASSES)

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            self.mean = 0.9 * self.mean + 0.1 * x.mean(dim=0).detach()
            self.steps = self.steps + 1
        outputs: Tensor = self.head(x - self.mean)
        return outputs


class Aliased(nn.Module):
    """Its buffers become views of its input, or also of its weight."""

    def __init__(self, of_weight: bool) -> None:
        super().__init__()
        self.head, self.of_weight = nn.Linear(6, CLASSES), of_weight
        self.register_buffer("before", torch.zeros(CLASSES, 6))
        self.register_buffer("last", torch.zeros(6))

    def forward(self, x: Tensor) -> Tensor:
        outputs: Tensor = self.head(x + 0.1 * self.last) + 0.1 * x @ self.before.T
        if self.training:
            weight = self.head.weight.detach()
            self.before, self.last = weight if self.of_weight else weight.clone(), x[0]
        return outputs


class Codebook(nn.Module):
    """A vector quantizer whose codes are moving averages in buffers."""

    def __init__(self) -> None:
        super().__init__()
        self.encoder, self.decoder = nn.Linear(6, 4), nn.Linear(4, 6)
        self.register_buffer("codes", torch.randn(5, 4))
        self.register_buffer("counts", torch.ones(5))

    def forward(self, x: Tensor) -> Tensor:
        hidden = self.encoder(x)
        nearest = torch.cdist(hidden, self.codes).argmin(dim=1)
        chosen = self.codes[nearest]
        if self.training:
            with torch.no_grad():
                self.counts.mul_(0.9).add_(torch.bincount(nearest, minlength=5), alpha=0.1)
                moved = torch.zeros_like(self.codes).index_add_(0, nearest, hidden - chosen)
                self.codes += 0.1 * moved / self.counts[:, None]
        outputs: Tensor = self.decoder(hidden + (chosen - hidden).detach())
        return outputs


def reconstruct(model: nn.Module, batch: Batch) -> Tensor:
    return (model(batch[0]) - batch[0]).square().mean()


class Queue(nn.Module):
    """A ring buffer of keys from earlier batches, as in MoCo."""

    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Linear(6, 4)
        self.register_buffer("keys", normalize(torch.randn(8, 4)))
        self.register_buffer("at", torch.zeros(1, dtype=torch.long))

    def forward(self, x: Tensor) -> Tensor:
        outputs: Tensor = normalize(self.body(x))
        scores = torch.cat([(outputs * outputs.roll(1, 0)).sum(1, keepdim=True), outputs @ self.keys.clone().T], dim=1)
        if self.training:
            at = int(self.at)
            self.keys[at : at + 4] = outputs.detach()[:4]
            self.at[0] = (at + 4) % 8
        return scores


def queue_loss(model: nn.Module, batch: Batch) -> Tensor:
    return cross_entropy(model(batch[0]), batch[0].new_zeros(len(batch[0]), dtype=torch.long))


class TeacherOfBuffers(nn.Module):
    """An EMA teacher stored in buffers."""

    def __init__(self) -> None:
        super().__init__()
        self.student = nn.Linear(6, 4)
        self.register_buffer("teacher", self.student.weight.detach().clone())

    def forward(self, x: Tensor) -> Tensor:
        with torch.no_grad():
            if self.training:
                self.teacher.lerp_(self.student.weight, 0.1)
            target = x @ self.teacher.T
        outputs: Tensor = (self.student(x + 0.1 * torch.randn_like(x)) - target).square().mean()
        return outputs


class Teacher(nn.Module):
    """An EMA teacher in frozen parameters, updated through `.data`, in place, or by assignment."""

    def __init__(self, mode: str) -> None:
        super().__init__()
        self.student, self.mode = nn.Linear(6, 4), mode
        self.teacher = copy.deepcopy(self.student).requires_grad_(False)

    def forward(self, x: Tensor) -> Tensor:
        for teacher, student in zip(self.teacher.parameters(), self.student.parameters(), strict=True):
            followed = 0.9 * teacher.data + 0.1 * (student.data + 0.01)
            if self.mode == "data":
                teacher.data = followed
            elif self.mode == "in place":
                teacher.data.copy_(followed)
        if self.mode == "reassign":
            self.teacher.weight = nn.Parameter(self.teacher.weight.data * 0.9, requires_grad=False)
        outputs: Tensor = (self.student(x) - self.teacher(x)).square().mean()
        return outputs


def output_as_loss(model: Any, batch: Batch) -> Tensor:
    loss: Tensor = model(batch[0])
    return loss


class Prototypes(nn.Module):
    """Prototypes that are normalized before use, in place or through `.data`."""

    def __init__(self, in_place: bool) -> None:
        super().__init__()
        self.body, self.in_place = nn.Linear(6, 4), in_place
        self.prototypes = nn.Parameter(torch.randn(CLASSES, 4))

    def forward(self, x: Tensor) -> Tensor:
        if self.in_place:
            with torch.no_grad():
                self.prototypes.div_(self.prototypes.norm(dim=1, keepdim=True))
        else:
            self.prototypes.data = normalize(self.prototypes.data)
        return normalize(self.body(x)) @ self.prototypes.T


class Clipped(nn.Module):
    """A critic with weight clipping as in the original WGAN, which only the weights' bytes reveal."""

    def __init__(self, limit: float) -> None:
        super().__init__()
        self.critic, self.limit = nn.Linear(6, CLASSES), limit

    def forward(self, x: Tensor) -> Tensor:
        for parameter in self.parameters():
            parameter.data.clamp_(-self.limit, self.limit)
        outputs: Tensor = self.critic(x)
        return outputs


class Flattened(nn.Module):
    """Moves its weights in memory without changing them, as cuDNN's recurrent layers do."""

    def __init__(self) -> None:
        super().__init__()
        self.head = nn.Linear(6, CLASSES)

    def forward(self, x: Tensor) -> Tensor:
        self.head.weight.data = self.head.weight.data.clone()
        outputs: Tensor = self.head(x)
        return outputs


class LateRegistration(nn.Module):
    """Adds a layer or buffer in its first forward pass."""

    def __init__(self, variant: str) -> None:
        super().__init__()
        self.head, self.variant = nn.Linear(6, CLASSES), variant
        self.register_buffer("history", torch.zeros(0, 6))
        self.register_buffer("nothing", None)

    def forward(self, x: Tensor) -> Tensor:
        if self.variant == "layer" and not hasattr(self, "extra"):
            self.extra = nn.Linear(6, CLASSES)
        if self.variant == "buffer":
            self.register_buffer("shift", x.mean(dim=0))
        if self.variant == "none":
            self.nothing = x.mean(dim=0)
        if self.variant == "cache":
            self.register_buffer("cache", x.mean(dim=0), persistent=False)
        if self.variant == "history":
            self.history = torch.cat([self.history, x.detach()])[-5:]
        outputs: Tensor = self.head(x)
        return outputs


class UntiedBuffers(nn.Module):
    """Has one buffer under two names, one of which is replaced in the first step."""

    def __init__(self) -> None:
        super().__init__()
        self.head = nn.Linear(6, CLASSES)
        self.register_buffer("mean", torch.zeros(6))
        self.register_buffer("start", self.mean)

    def forward(self, x: Tensor) -> Tensor:
        self.mean = self.mean + 0.1 * x.mean(dim=0)
        outputs: Tensor = self.head(x - self.mean + self.start)
        return outputs


class HiddenState(nn.Module):
    """Depends on state that is neither a parameter nor saved."""

    def __init__(self, variant: str) -> None:
        super().__init__()
        self.head, self.variant, self.calls = nn.Linear(6, CLASSES), variant, 0
        self.drawn, self.fused = torch.randn(6), torch.zeros(0)
        self.register_buffer("mean", torch.zeros(6), persistent=False)

    def forward(self, x: Tensor) -> Tensor:
        if self.variant == "count":
            self.calls += self.training
            x = x / (1 + 0.01 * self.calls)
        if self.variant == "drawn":
            x = x * self.drawn
        if self.variant == "mean":
            self.mean.lerp_(x.mean(dim=0), 0.1)
            x = x - self.mean
        if self.variant == "fused":  # in eval mode, until it is trained again
            self.fused = self.fused if len(self.fused) and not self.training else self.head.weight.detach().clone()
            return x @ self.fused.T + self.head(x)
        outputs: Tensor = self.head(x)
        return outputs


class Unfreezing(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.body, self.head = nn.Linear(6, 5).requires_grad_(False), nn.Linear(5, CLASSES)

    def forward(self, x: Tensor) -> Tensor:
        self.body.requires_grad_(True)
        outputs: Tensor = self.head(torch.relu(self.body(x)))
        return outputs


def late(variant: str) -> Any:
    return lambda: LateRegistration(variant)


def hidden_state_case(name: str, variant: str) -> ModelCase:
    return ModelCase(name, lambda: HiddenState(variant), FEATURES, hidden_state=True)


FROZEN = r"teacher\.weight is frozen.* modified"
VIEW = r"before shares memory with head\.weight"
MODIFIED = "was modified in the forward"

CASES = [
    ModelCase("reassigned buffers", ReassignedBuffers, FEATURES),
    ModelCase("buffers that are views", lambda: Aliased(False), FEATURES),
    ModelCase("buffer aliasing a weight", lambda: Aliased(True), FEATURES, changes=VIEW, fails_locally=True),
    ModelCase("codebook", Codebook, FEATURES, reconstruct),
    ModelCase("queue", Queue, FEATURES, queue_loss),
    ModelCase("teacher in buffers", TeacherOfBuffers, FEATURES, output_as_loss),
    ModelCase(
        "teacher updated through .data",
        lambda: Teacher("data"),
        FEATURES,
        output_as_loss,
        changes=FROZEN,
        fails_locally=True,
    ),
    ModelCase(
        "teacher updated in place",
        lambda: Teacher("in place"),
        FEATURES,
        output_as_loss,
        changes=FROZEN,
        fails_locally=True,
    ),
    ModelCase(
        "teacher reassigned",
        lambda: Teacher("reassign"),
        FEATURES,
        output_as_loss,
        changes="weight was replaced",
        fails_locally=True,
    ),
    ModelCase("prototypes in place", lambda: Prototypes(True), FEATURES, changes=f"prototypes {MODIFIED}"),
    ModelCase("prototypes through .data", lambda: Prototypes(False), FEATURES, changes=f"prototypes {MODIFIED}"),
    ModelCase("weight clipping", lambda: Clipped(0.05), FEATURES, changes=rf"critic\.weight {MODIFIED}"),
    ModelCase("inactive weight clipping", lambda: Clipped(50.0), FEATURES),
    ModelCase("reallocated weights", Flattened, FEATURES),
    ModelCase(
        "layer added in forward", late("layer"), FEATURES, changes=r"extra\.weight was added", fails_locally=True
    ),
    ModelCase("buffer added in forward", late("buffer"), FEATURES, changes="shift was added", fails_locally=True),
    ModelCase("None buffer set in forward", late("none"), FEATURES, changes="nothing was added", fails_locally=True),
    ModelCase("cache added in forward", late("cache"), FEATURES),
    ModelCase("growing buffer", late("history"), FEATURES, changes=r"history .* shape \[\d, 6\]", fails_locally=True),
    ModelCase("untied buffers", UntiedBuffers, FEATURES, changes="start .*untied.* mean", fails_locally=True),
    hidden_state_case("call counter", "count"),
    hidden_state_case("random attribute", "drawn"),
    hidden_state_case("non-persistent running mean", "mean"),
    hidden_state_case("fused in eval", "fused"),
    ModelCase("unfrozen later", Unfreezing, FEATURES, changes=r"body\.weight was unfrozen", fails_locally=True),
]
