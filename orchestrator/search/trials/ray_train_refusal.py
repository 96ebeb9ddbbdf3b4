"""A callback that Ray Train loads in the trials of a queued search, where its workers would bypass the quota."""

from __future__ import annotations

from ray.train.v2.api.callback import RayTrainCallback


class RefuseTrainer(RayTrainCallback):  # type: ignore[misc]
    def __init__(self) -> None:
        raise RuntimeError(
            "a trial under a controller cannot start a Ray Train trainer, whose workers would be outside the run's "
            "allocation. Search the training script as a command instead: "
            'ripieno.search(["python", "train.py"], space, processes="per_gpu")'
        )
