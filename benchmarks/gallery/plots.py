"""Plots of the trained gallery models. Each function takes a model and the axes to draw on."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from importlib import import_module
from pathlib import Path
from typing import Any, TypeAlias

import torch
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from torch import Tensor, nn

from ripieno import Split
from ripieno.data import digits

Draw: TypeAlias = Callable[[Any, Axes], None]

COLUMNS = 4


def draw_grid(plots: Mapping[str, Callable[[Axes], None]], file: Path) -> None:
    """Draw all plots into one figure, titled by task."""
    rows = -(-len(plots) // COLUMNS)
    figure = Figure(figsize=(3 * COLUMNS, 3 * rows), layout="constrained")
    with torch.no_grad():
        torch.manual_seed(0)
        for number, (name, draw) in enumerate(plots.items()):
            axes = figure.add_subplot(rows, COLUMNS, number + 1, title=name.replace("_", " "))
            draw(axes)
    figure.savefig(file, dpi=110)


def _draw_images(rows: list[Tensor], axes: Axes) -> None:
    """Draw rows of images [n, side, side]."""
    padded = [nn.functional.pad(row, (1, 1, 1, 1), value=float(row.min())) for row in rows]
    axes.imshow(torch.cat([torch.cat(list(row), dim=1) for row in padded]), cmap="gray_r")
    axes.axis("off")


def _draw_points(points: Tensor, axes: Axes) -> None:
    axes.scatter(points[:, 0], points[:, 1], s=3)
    axes.set_aspect("equal")


def _draw_parity(predictions: Tensor, targets: Tensor, axes: Axes) -> None:
    axes.scatter(targets, predictions, s=3)
    axes.axline((0, 0), slope=1, color="grey")
    axes.set(xlabel="true", ylabel="predicted")


def vae(model: Any, axes: Axes) -> None:
    """Draw digits decoded from random latent vectors."""
    images = model.decoder(torch.randn(36, 8))[:, 0]
    _draw_images(list(images.split(6)), axes)


def diffusion(model: Any, axes: Axes) -> None:
    _draw_points(model.sample(1500), axes)


def gan(model: Any, axes: Axes) -> None:
    _draw_points(model["generator"](torch.randn(1500, 8)), axes)


def physics(model: nn.Module, axes: Axes) -> None:
    spring = import_module("physics")
    times = torch.linspace(0, spring.END_S, 200)[:, None]
    axes.plot(times, spring.solve_exactly(times), color="grey", linewidth=5, label="exact")
    axes.plot(times, spring.Spring().predict_position(model, times), label="learned")
    axes.legend()


def image_field(model: nn.Module, axes: Axes) -> None:
    side = import_module("image_field").SIDE
    row, column = torch.meshgrid(torch.arange(side), torch.arange(side), indexing="ij")
    axes.imshow(model(torch.stack([row, column], dim=2).flatten(0, 1) / side).view(side, side, 3))
    axes.axis("off")


def segmentation(model: nn.Module, axes: Axes) -> None:
    """Draw inputs, predicted masks and true masks."""
    inputs, discs = (part[:4] for part in import_module("segmentation").Discs().data(Split.TEST).tensors)
    _draw_images([inputs[:, 0], model(inputs)[:, 0].sigmoid(), discs[:, 0]], axes)


def denoising(model: nn.Module, axes: Axes) -> None:
    """Draw noisy inputs, reconstructions and clean images."""
    inputs, clean = (part[:6] for part in import_module("denoising").Cleaner().data(Split.TEST).tensors)
    _draw_images([inputs[:, 0], (inputs - model(inputs))[:, 0], clean[:, 0]], axes)


def contrastive(model: nn.Module, axes: Axes) -> None:
    data = digits(Split.TEST)
    images, classes = ([data[number][part] for number in range(len(data))] for part in (0, 1))
    embeddings = model(torch.stack(images))
    points = embeddings @ torch.pca_lowrank(embeddings, 2)[2]
    axes.scatter(points[:, 0], points[:, 1], c=torch.tensor(classes), cmap="tab10", s=8)


def policy(model: nn.Module, axes: Axes) -> None:
    cart = import_module("policy")
    state, angles = 0.1 * torch.rand(10, 4) - 0.05, []
    for _ in range(cart.STEPS):
        state = cart.step(state, model(state).argmax(1))
        angles.append(state[:, 2].rad2deg())
    axes.plot(torch.stack(angles))
    axes.set(xlabel="step", ylabel="angle of ten poles, degrees", ylim=(-13, 13))


def treatment(model: nn.Module, axes: Axes) -> None:
    covariates, _, _, effect = import_module("treatment").Effect().data(Split.TEST).tensors
    _draw_parity(model(covariates).diff(dim=1)[:, 0], effect, axes)


def robot(model: nn.Module, axes: Axes) -> None:
    inputs, torques = import_module("robot").Arm().data(Split.TEST).tensors
    _draw_parity(model(inputs)[:, 0], torques[:, 0], axes)


def forecast(model: nn.Module, axes: Axes) -> None:
    inputs, future = (part[100] for part in import_module("forecast").Power().data(Split.TEST).tensors)
    axes.plot(range(-len(inputs), 0), inputs, color="grey")
    axes.plot(range(len(future)), future, color="grey", linestyle=":", label="true")
    axes.plot(range(len(future)), model(inputs[None])[0], label="forecast")
    axes.set(xlabel="hours")
    axes.legend()


def replay(model: Any, axes: Axes) -> None:
    """Draw forty games, up to the row in which the ball is caught or missed."""
    games = import_module("replay")
    state, offsets = games.Catch().data(Split.TEST).tensors[0][:40], []
    for _ in range(games.ROWS):
        offsets.append(state[:, 1] - state[:, 2])
        state = games.step(state, model(state).argmax(1))[0]
    axes.plot(torch.stack(offsets), color="tab:blue", alpha=0.3)
    axes.set(xlabel="row", ylabel="columns from paddle to ball")


def incremental(model: nn.Module, axes: Axes) -> None:
    """Draw the recall of the last stage's digits, and of earlier digits with ten stored samples each."""
    data = digits(Split.TEST)
    images, classes = (torch.stack([torch.as_tensor(data[n][part]) for n in range(len(data))]) for part in (0, 1))
    correct = (model(images).argmax(1) == classes).double()
    axes.bar(range(10), [float(correct[classes == digit].mean()) for digit in range(10)])
    axes.set(xlabel="digit, in training order", ylabel="recall")


def sparse(model: Any, axes: Axes) -> None:
    """Draw the remaining weights of the first layer."""
    axes.imshow(model[1].weight != 0, cmap="gray_r", aspect="auto", interpolation="nearest")
    axes.set(xlabel="pixel", ylabel="neuron")


def graph(model: Any, axes: Axes) -> None:
    """Draw the node embeddings, colored by community."""
    nodes = torch.arange(import_module("graph").NODES)
    logits = model(nodes)
    points = logits @ torch.pca_lowrank(logits, 2)[2]
    axes.scatter(points[:, 0], points[:, 1], c=nodes % import_module("graph").GROUPS, cmap="tab10", s=8)


PLOTS: Mapping[str, Draw] = {
    draw.__name__: draw
    for draw in (
        contrastive,
        denoising,
        diffusion,
        forecast,
        gan,
        graph,
        image_field,
        incremental,
        physics,
        policy,
        replay,
        robot,
        segmentation,
        sparse,
        treatment,
        vae,
    )
}
