"""Parameter-efficient fine-tuning of a frozen model. `Eva` and `Bone` need the package peft."""

from copy import deepcopy
from functools import cache

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.utils.parametrize import register_parametrization

from examples.techniques.digits import Digits, load_digits
from ripieno import Split


@cache
@torch.enable_grad()
def _pretrain() -> nn.Module:
    images, labels = load_digits(Split.TRAIN)
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(0)
        model = nn.Sequential(nn.Flatten(), nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 32), nn.ReLU())
        model.append(nn.Linear(32, 10)).double()  # float64 makes the result independent of the thread count
    for _ in range(30):
        loss = functional.cross_entropy(model(images[labels < 8].double()), labels[labels < 8])
        for parameter, gradient in zip(model.parameters(), torch.autograd.grad(loss, model.parameters()), strict=True):
            parameter.data -= 0.3 * gradient
    return model.float().requires_grad_(False)


def load_pretrained() -> nn.Module:
    """Return a frozen MLP that has seen only the digits 0 to 7. It stands in for `from_pretrained`."""
    return deepcopy(_pretrain())


class Eva(Digits):
    """LoRA whose A starts as the principal directions of each layer's inputs, with ranks by explained variance.

    The ranks determine the parameters' shapes, so the initialization runs in `model`, not in `initialise`.

    Source: One Initialization to Rule them All: Fine-tuning via Explained Variance Adaptation.
    """

    def model(self, rank: int = 4):
        from peft import EvaConfig, LoraConfig, get_peft_model, initialize_lora_eva_weights

        config = LoraConfig(r=rank, target_modules=["1", "3", "5"], init_lora_weights="eva", eva_config=EvaConfig())
        model = get_peft_model(load_pretrained(), config, low_cpu_mem_usage=True)
        initialize_lora_eva_weights(
            model,
            [{"input": images} for images in load_digits(Split.TRAIN)[0].split(260)],
            prepare_model_inputs_fn=None,
            prepare_layer_inputs_fn=None,
            gather_distributed_inputs=False,
            show_progress_bar=False,
        )
        return model


class Bone(Digits):
    """Add W·B + B to every block W of a frozen matrix, with one trainable block B per row of blocks.

    peft has this as the `bat` mode of MiSS.

    Source: Bone: Block Affine Transformation as Parameter Efficient Fine-tuning Methods for Large Language Models.
    """

    def model(self, block: int = 8):
        from peft import MissConfig, get_peft_model

        return get_peft_model(load_pretrained(), MissConfig(r=block, target_modules=["1", "3"], init_weights="bat"))


class RowAndColumnMagnitudes(nn.Module):
    """Normalize and scale the rows of W + B·A, and then its columns."""

    def __init__(self, weight: Tensor, rank: int) -> None:
        super().__init__()
        self.a = nn.Parameter(nn.init.kaiming_uniform_(torch.empty(rank, weight.shape[1]), a=5**0.5))
        self.b = nn.Parameter(torch.zeros(len(weight), rank))
        self.rows, self.columns = (nn.Parameter(weight.norm(dim=dim, keepdim=True)) for dim in (1, 0))

    def forward(self, weight):
        scaled = self.rows * functional.normalize(weight + self.b @ self.a, dim=1)
        return self.columns * functional.normalize(scaled, dim=0)


class Bora(Digits):
    """DoRA with learned magnitudes for both rows and columns.

    Source: Wang et al., BoRA: Bi-dimensional Weight-Decomposed Low-Rank Adaptation, arXiv:2412.06441.
    """

    def model(self, rank: int = 4):
        model = load_pretrained()
        for layer in model[1::2]:
            register_parametrization(layer, "weight", RowAndColumnMagnitudes(layer.weight, rank))
        return model
