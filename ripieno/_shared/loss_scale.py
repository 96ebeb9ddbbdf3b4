"""The float16 loss scale. The engine keeps it in `train`, and the training step in the other verbs."""

from msgspec import Struct

INITIAL_SCALE = 2.0**16
MAX_SCALE = 2.0**24
GROWTH_INTERVAL = 2000  # steps without an overflow


class LossScale(Struct):
    """A power of two >= 1 that is halved on overflow and doubled after 2,000 consecutive steps without one.

    Source: the rule and constants of torch.amp.GradScaler.
    """

    scale: float = INITIAL_SCALE
    steps: int = 0  # steps since the scale last changed

    def record_step(self, used: float) -> None:
        """Record a step. `used` is the smallest scale that any of its gradients needed to avoid overflow."""
        if used < self.scale:
            self.scale, self.steps = used, 0
        self.steps += 1
        if self.steps >= GROWTH_INTERVAL:
            self.scale, self.steps = min(MAX_SCALE, self.scale * 2), 0
