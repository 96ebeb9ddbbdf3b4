"""Logging from user code to its run. Imports neither torch nor MLflow."""

from ripieno._shared.run_logging.log_functions import log_file, log_image, log_metrics, log_params, log_text
from ripieno._shared.run_logging.scope import Destination, contain_logging, log_scope, log_to, mute_logging

__all__ = [
    "Destination",
    "contain_logging",
    "log_file",
    "log_image",
    "log_metrics",
    "log_params",
    "log_scope",
    "log_text",
    "log_to",
    "mute_logging",
]
