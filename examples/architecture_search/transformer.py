"""A search space of small byte-level transformers: each layer's heads, feed-forward width and activation."""

from typing import Any

from torch import Tensor, nn
from torch.nn.functional import scaled_dot_product_attention

from examples.gpt.task import Bytes

WIDTH, HEAD_WIDTH, LAYERS = 64, 16, 4
ACTIVATIONS = {"relu": nn.ReLU, "gelu": nn.GELU}


class Transformers(Bytes):
    window = 64

    def model(self, **layers: Any) -> nn.Module:  # type: ignore[override]
        """Build the transformer. The arguments `layer0` to `layer3` are each a dict of `Layer` options."""
        blocks = (Layer(**layers.get(f"layer{index}", {})) for index in range(LAYERS))
        return nn.Sequential(Embedding(self.window), *blocks, nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 256))


class Embedding(nn.Module):
    def __init__(self, window: int) -> None:
        super().__init__()
        self.bytes, self.positions = nn.Embedding(256, WIDTH), nn.Embedding(window, WIDTH)

    def forward(self, tokens: Tensor) -> Tensor:
        embedded: Tensor = self.bytes(tokens) + self.positions.weight[: tokens.shape[1]]
        return embedded


class Layer(nn.Module):
    """A pre-norm decoder layer. Weights are ordered by head, so a variant with fewer heads shares the first ones."""

    def __init__(self, heads: int = 2, hidden: int = 128, activation: str = "gelu") -> None:
        super().__init__()
        self.project = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, heads * 3 * HEAD_WIDTH))
        self.merge = nn.Linear(heads * HEAD_WIDTH, WIDTH)
        self.feed_forward = nn.Sequential(
            nn.LayerNorm(WIDTH), nn.Linear(WIDTH, hidden), ACTIVATIONS[activation](), nn.Linear(hidden, WIDTH)
        )

    def forward(self, states: Tensor) -> Tensor:
        query, key, value = self.project(states).unflatten(2, (-1, 3, HEAD_WIDTH)).permute(3, 0, 2, 1, 4)
        attended = scaled_dot_product_attention(query, key, value, is_causal=True)
        states = states + self.merge(attended.transpose(1, 2).flatten(2))
        outputs: Tensor = states + self.feed_forward(states)
        return outputs
