"""The last import of the controller's fork server: what every engine or MLflow writer would otherwise do for itself.

Memory that is written here is shared by all runs. Every step only saves memory, so any of them may fail.
"""

import mimetypes
import warnings
from collections import OrderedDict
from collections.abc import Collection, Mapping
from contextlib import suppress
from importlib import import_module
from io import BufferedReader
from pathlib import PosixPath
from types import GeneratorType, NoneType
from typing import Any

import msgspec

from ripieno._shared.run_logging import mute_logging
from ripieno.cluster.forkserver.heap_padding import fill_free_blocks
from ripieno.cluster.worker_connections.self_signed_certificate import make_certificate
from ripieno.orchestrator.cli import build_command
from ripieno.orchestrator.engine.journal.code_version import get_code_version
from ripieno.orchestrator.train.strategy.lease_messages import Report
from ripieno.trainers.model_execution_options import ComputeOptions

LAZY_IMPORTS = (
    "ripieno.orchestrator.cli.forkserver_entry_point",
    "ripieno.orchestrator.cli.resume_from_storage",
    "ripieno.orchestrator.cli.spec_from_task_file",
    "ripieno.orchestrator.runs.location.merge_sources",
    "ripieno.orchestrator.runs.location.tracking_notices",
    "ripieno.orchestrator.runs.location.tracking_rules",
    "ripieno.orchestrator.runs.preflight.resource_hints",
    "ripieno.orchestrator.tracking.mlflow_writer_process",
    "ripieno.orchestrator.tracking.system_metrics",
    "ripieno.orchestrator.runtime.workers.temporary_worker",
    "ripieno.cluster.certificates.public_key_pinning",
    "ripieno.cluster.launchers.ray_private_api",
    "boto3",
    "cryptography.hazmat.backends.openssl",
    "encodings.cp437",
    "encodings.utf_8_sig",
    "grpc._channel",
    "grpc._interceptor",
    "grpc._utilities",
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
CHECKED_TYPES: tuple[type, ...] = (
    *(NoneType, bool, int, float, str, bytes, list, tuple, dict, map, filter),
    *(GeneratorType, PosixPath, BufferedReader, OrderedDict, type(OrderedDict().values())),
)
"""The first `isinstance` of a type with an abstract class writes the answer into the cache of each subclass."""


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
with suppress(Exception):
    make_certificate("example")  # initializes OpenSSL, which seeds its generators again after a fork
for checked in CHECKED_TYPES:
    for abstract in (Mapping, Collection):
        issubclass(checked, abstract)
fill_free_blocks()
