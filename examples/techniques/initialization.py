"""Initial weights from a larger model (`Task.start`) or from data (`Task.initialise`)."""

import torch
from torch import Tensor, nn
from torch.nn.utils.parametrizations import weight_norm

from examples.techniques.digits import Digits


class WeightSelection(Digits):
    """Start from evenly spaced rows and columns of the larger model that `start` names, with a new head.

    Source: Initializing Models with Larger Ones, arXiv:2311.18823.
    """

    def start(self, model, given):
        selected = {name: given[name] for name in model.state_dict() if not name.startswith("3.")}
        for name, tensor in selected.items():
            for dimension, size in enumerate(model.state_dict()[name].shape):
                indices = torch.linspace(0, tensor.shape[dimension] - 1, size).round().long()
                tensor = tensor.index_select(dimension, indices)
            selected[name] = tensor
        return selected


class Lsuv(Digits):
    """Layer-sequential unit variance: orthonormal weights, scaled layer by layer until the outputs have variance 1.

    Source: All you need is a good init.
    """

    def model(self, width: int = 64, depth: int = 20):
        hidden = [layer for _ in range(depth - 2) for layer in (nn.Linear(width, width), nn.ReLU())]
        return nn.Sequential(nn.Flatten(), nn.Linear(64, width), nn.ReLU(), *hidden, nn.Linear(width, 10))

    def initialise(self, model, batches):
        hidden, _ = next(batches)
        for layer in model:
            if isinstance(layer, nn.Linear):
                nn.init.orthogonal_(layer.weight)
                layer.bias.zero_()
                layer.weight /= layer(hidden).std()  # without a bias, one division is exact
            hidden = layer(hidden)


class WeightNorm(Digits):
    """Train each unit's weights as g·v / ‖v‖, starting with pre-activations of mean 0 and variance 1 on one batch.

    Source: Salimans and Kingma, Weight Normalization, arXiv:1602.07868.
    """

    def model(self, width: int = 64):
        model = super().model(width)
        for layer in model[1::2]:
            weight_norm(layer)
        return model

    def initialise(self, model, batches):
        hidden, _ = next(batches)
        for layer in model:
            if isinstance(layer, nn.Linear):
                std, mean = torch.std_mean(layer(hidden), dim=0)
                layer.parametrizations.weight.original0 /= std[:, None]
                layer.bias.sub_(mean).div_(std)
            hidden = layer(hidden)


class GrowingSvd:
    """The truncated SVD of a matrix that gains sparse rows. An update touches only the columns that its rows use.

    Each factor is kept as a tall matrix times a small one, and rotations go into the small one.

    Source: Deng et al., Fast Updating Truncated SVD for Representation Learning with Sparse Matrices.
    """

    def __init__(self, rows: Tensor, rank: int) -> None:
        u, s, vh = torch.linalg.svd(rows.to_dense().double(), full_matrices=False)
        self.tall_u, self.values, self.tall_v = [u[:, :rank]], s[:rank], vh[:rank].T.clone()
        self.small_u = self.small_v = torch.eye(len(self.values)).to(s)

    def add_rows(self, rows: Tensor) -> None:
        """Append the rows of a sparse COO matrix."""
        rank, used = len(self.values), rows.coalesce().indices()[1].unique()
        block = rows.index_select(1, used).to_dense().double()
        projection = block @ self.tall_v[used] @ self.small_v
        # orthonormalize the part outside the span of V from its Gram matrix, without forming it
        eigenvalues, axes = torch.linalg.eigh(block @ block.T - projection @ projection.T)
        is_new = eigenvalues > 1e-10 * block.square().sum()
        axes, lengths = axes[:, is_new], eigenvalues[is_new].sqrt()
        core = torch.block_diag(self.values.diag(), axes * lengths)
        core[rank:, :rank] = projection
        left, values, right = torch.linalg.svd(core, full_matrices=False)
        left, self.values, right = left[:, :rank], values[:rank], right[:rank].T
        mixture = axes / lengths @ right[rank:]
        self.small_u, self.small_v = self.small_u @ left[:rank], self.small_v @ (right[:rank] - projection.T @ mixture)
        self.tall_u.append(torch.linalg.solve(self.small_u, left[rank:], left=False))
        self.tall_v[used] += torch.linalg.solve(self.small_v, block.T @ mixture, left=False)

    def compute_factors(self) -> tuple[Tensor, Tensor, Tensor]:
        """Return U [rows, rank], the singular values and V [columns, rank]."""
        return torch.cat(self.tall_u) @ self.small_u, self.values, self.tall_v @ self.small_v


class SvdFeatures(Digits):
    """Start the first layer as the top singular vectors of the inked pixels, found in one pass over the batches."""

    def model(self, width: int = 16):
        return nn.Sequential(nn.Flatten(), nn.ReLU(), nn.Linear(64, width), nn.Linear(width, 10))

    def initialise(self, model, batches):
        blocks = (model[:2](images).to_sparse() for images, _ in batches)
        svd = GrowingSvd(next(blocks), rank=model[2].out_features)
        for block in blocks:
            svd.add_rows(block)
        vectors = svd.compute_factors()[2].T
        model[2].weight[: len(vectors)] = vectors
