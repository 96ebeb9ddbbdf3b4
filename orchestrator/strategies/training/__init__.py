"""The strategy of synchronous data-parallel training."""

from ripieno.orchestrator.strategies.training.reduce_lr_on_plateau import OnPlateau
from ripieno.orchestrator.strategies.training.sync_training import SyncTraining
from ripieno.orchestrator.strategies.training.sync_training_settings import (
    Checkpoints,
    Collective,
    EarlyStopping,
    GlobalBatch,
    Lawa,
    LearningRate,
    LocalSteps,
    SyncTrainingSettings,
)

__all__ = [
    "Checkpoints",
    "Collective",
    "EarlyStopping",
    "GlobalBatch",
    "Lawa",
    "LearningRate",
    "LocalSteps",
    "OnPlateau",
    "SyncTraining",
    "SyncTrainingSettings",
]
