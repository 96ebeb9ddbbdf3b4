"""The strategies of synchronous data-parallel training."""

from ripieno.orchestrator.strategies.training.all_reduce_training import CollectiveTraining
from ripieno.orchestrator.strategies.training.leased_training import LeasedTraining
from ripieno.orchestrator.strategies.training.overlapped_local_sgd import OverlappedTraining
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
    "CollectiveTraining",
    "EarlyStopping",
    "GlobalBatch",
    "Lawa",
    "LearningRate",
    "LeasedTraining",
    "LocalSteps",
    "OnPlateau",
    "OverlappedTraining",
    "SyncTraining",
    "SyncTrainingSettings",
]
