"""Modules that the tests' fork server preloads for tracker writers; see `tests.support.fork_server`."""

import mlflow.store.tracking.sqlalchemy_store  # noqa: F401
import torch

import ripieno.orchestrator.tracking.mlflow_logged_model  # noqa: F401
from ripieno.orchestrator.tracking import mlflow_writer_process

torch.export.export(torch.nn.Linear(1, 1), (torch.zeros(1, 1),))
mlflow_writer_process.IMPORT_DELAY_S = 0.0  # the imports are already done, so there is nothing to defer
