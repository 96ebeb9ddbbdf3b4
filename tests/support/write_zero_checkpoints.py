"""Train three DeepSpeed steps and save a checkpoint for each ZeRO stage. Run under torchrun with a folder."""

import sys
from pathlib import Path

import deepspeed
import torch
from deepspeed.utils import safe_get_full_fp32_param
from safetensors.torch import save_file
from torch import Tensor, nn


class Words(nn.Module):
    """Has a tied parameter, a frozen parameter and buffers."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(10, 7)
        self.inner = nn.Linear(7, 7)
        self.norm = nn.BatchNorm1d(7)
        self.head = nn.Linear(7, 10)
        self.head.weight = self.embedding.weight
        self.head.bias.requires_grad_(False)

    def forward(self, words: Tensor) -> Tensor:
        scores: Tensor = self.head(self.norm(self.inner(self.embedding(words))))
        return scores


def save(folder: Path, stage: int) -> None:
    """Save a checkpoint, and beside it the trained weights as the ranks hold them."""
    torch.manual_seed(stage)
    model = Words()
    config = {
        "train_micro_batch_size_per_gpu": 8,
        "optimizer": {"type": "AdamW", "params": {"lr": 0.01, "torch_adam": True}},
        "zero_optimization": {"stage": stage},
    }
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    engine, *_ = deepspeed.initialize(model=model, model_parameters=trained, config=config)
    for _ in range(3):
        words = torch.randint(10, (8,))
        engine.backward(nn.functional.cross_entropy(engine(words), words))
        engine.step()
    engine.save_checkpoint(str(folder))
    whole = {name: safe_get_full_fp32_param(one) for name, one in model.named_parameters() if one.requires_grad}
    if torch.distributed.get_rank() == 0:
        save_file({name: tensor.clone() for name, tensor in whole.items()}, folder / "trained.safetensors")


if __name__ == "__main__":
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # compiling it would take a minute
    deepspeed.init_distributed("gloo")
    for number in (1, 2, 3):
        save(Path(sys.argv[1]) / f"{number}", number)
