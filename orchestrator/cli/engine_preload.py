"""The last import of the controller's fork server: what every engine or MLflow writer would otherwise do for itself.

Memory that is written here is shared by all runs. Every step only saves memory, so any of them may fail.
"""

import mimetypes
import warnings
from contextlib import suppress
from importlib import import_module
from typing import Any

import msgspec

from ripieno._shared.run_logging import mute_logging
from ripieno.cluster.forkserver.heap_padding import fill_free_blocks
from ripieno.orchestrator.cli import build_command
from ripieno.orchestrator.engine.journal.code_version import get_code_version
from ripieno.orchestrator.train.strategy.lease_messages import Report
from ripieno.trainers.model_execution_options import ComputeOptions

LAZY_IMPORTS = (
    "ripieno.orchestrator.cli.forkserver_entry_point",
    "ripieno.orchestrator.cli.resume_from_storage",
    "ripieno.orchestrator.cli.spec_from_task_file",
    "ripieno.orchestrator.tracking.mlflow_writer_process",
    "ripieno.orchestrator.tracking.system_metrics",
    "ripieno.orchestrator.tracking.user_log_upload",
    "ripieno.orchestrator.runtime.workers.temporary_worker",
    "ripieno.cluster.certificates.public_key_pinning",
    "ripieno.cluster.launchers.ray_private_api",
    "boto3",
    "cryptography.hazmat.backends.openssl",
    "encodings.utf_8_sig",
    "grpc._channel",
    "grpc._interceptor",
    "grpc._utilities",
    "matplotlib.figure",
    "mlflow.store.tracking.sqlalchemy_store",
    "mlflow.store.tracking.sqlalchemy_workspace_store",
    "netrc",
    "pyarrow.json",
    "pydantic.deprecated.class_validators",
    "pydantic.deprecated.config",
    "pydantic.v1",
    "ray._common.pydantic_compat",
    "ray._private.arrow_serialization",
    "ray._private.authentication.grpc_authentication_client_interceptor",
    "ray._private.runtime_env.uv_runtime_env_hook",
    "ray._common.usage.usage_lib",
    "sqlalchemy.dialects.sqlite",
)


def _parse_example_command() -> None:
    """Parse an engine's arguments without running it, because Typer builds each option's validator on first use."""
    group: Any = build_command()
    context = group.make_context("ripieno", ["--refusal-file", "refusal", "run"])
    group.get_command(context, "run").make_context("run", ["spec.json", "--name", "example", "--resume"], context)


for module in LAZY_IMPORTS:
    with suppress(Exception):
        import_module(module)
with suppress(Exception), warnings.catch_warnings(action="ignore"):
    import_module("sqlalchemy.orm").configure_mappers()
with suppress(Exception):
    import_module("mlflow.tracking.request_header.registry").resolve_request_headers()
mimetypes.init()
with mute_logging():  # patches MLflow, which touches every module
    get_code_version()
with suppress(Exception):
    _parse_example_command()
for message_type in (ComputeOptions, Report):
    msgspec.msgpack.Decoder(message_type)  # resolves the annotations, and keeps the result in the class
fill_free_blocks()
