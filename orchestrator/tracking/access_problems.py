"""The reasons why MLflow refuses a run, each with its fix. An outage is not one of them."""

from __future__ import annotations

import re
import shlex
from typing import Literal

import msgspec

from ripieno.orchestrator.engine.storage.uris import redact_credentials
from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.tracking.store_schemes import describe_missing_store

SUBMITTED = "For a submitted run, list the variables in environment.secrets"
_AZURE = "AZURE_STORAGE_CONNECTION_STRING or AZURE_STORAGE_ACCESS_KEY"
ARTIFACT_CLIENTS = {
    "s3": ("boto3", "AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and, outside of AWS, MLFLOW_S3_ENDPOINT_URL"),
    "gs": ("google-cloud-storage", "GOOGLE_APPLICATION_CREDENTIALS"),
    "wasbs": ("azure-storage-blob azure-identity", _AZURE),
    "abfss": ("azure-storage-file-datalake azure-identity", "AZURE_CLIENT_ID, AZURE_TENANT_ID and AZURE_CLIENT_SECRET"),
}
"""The packages and the credentials that MLflow needs, by URI scheme."""

# MLflow and the storage clients wrap most errors, so only the text is left of the cause.
_LOGIN = re.compile(
    r"UNAUTHENTICATED|error code (401|407|30\d)|401 Client Error|not in a valid JSON format|Exceeded \d+ redirects"
    r"|authentication failed|no password supplied|Access denied for user|Login failed for user"
)
_DATABRICKS_LOGIN = re.compile(r"Reading Databricks credential|cannot configure default credentials")
_SCHEME = re.compile(r"got unsupported URI|not supported by the store with URI")
_PERMISSION = re.compile(r"PERMISSION_DENIED|error code 403|403 Client Error")
_TLS = re.compile(r"CERTIFICATE_VERIFY_FAILED|CERTIFICATE_REQUIRED")
_STORE = re.compile(
    r"(No|Partial|Default)CredentialsError|ProfileNotFound|InvalidAccessKeyId|SignatureDoesNotMatch|AccessDenied"
    r"|(Expired|Invalid)Token|NoSuchBucket|Forbidden|RefreshError|Authentication(Error|Failed)|Authorization[FP]"
    r"|PermissionError|NotADirectoryError|Read-only file system|Could not find a registered artifact repository"
)


class Problem(msgspec.Struct, frozen=True, tag=True):
    """A reason why MLflow cannot record a run.

    Attributes:
        fixed_by: "user" if the run's credentials or packages must change, and "server" if something in MLflow must.
            "" for an outage, or if the problem is not certain.
        message: The cause and the fix.
    """

    fixed_by: Literal["user", "server", ""]
    message: str


class TrackingRefused(BadInput):
    """MLflow would not register the run's model. The argument is the message."""


class ExperimentDeleted(BadInput):
    """The experiment is in MLflow's trash, where it still blocks its name."""

    def __init__(self, uri: str, name: str, id_: str) -> None:
        super().__init__(uri, name, id_)
        self.uri, self.name, self.id = uri, name, id_

    def __str__(self) -> str:
        uri = shlex.quote(redact_credentials(self.uri))
        return (
            f"the MLflow experiment {self.name!r} is deleted and accepts no new runs. Restore it with "
            f"`MLFLOW_TRACKING_URI={uri} mlflow experiments restore --experiment-id {self.id}`, or set "
            "tracking.experiment to another name for new runs"
        )


def find_refusal(error: Exception, uri: str, subject: str = "this item", artifacts: str = "") -> Problem | None:
    """Explain an error that no retry can fix, or return None.

    Args:
        uri: The tracking URI.
        subject: What was being written, such as "the experiment 'a'".
        artifacts: The artifact location, if it is known.
    """
    text, server = f"{type(error).__name__} {error}", f"MLflow at {redact_credentials(uri)}"
    packages, credentials = ARTIFACT_CLIENTS.get(artifacts.partition(":")[0], ("", ""))
    store, cause = f"MLflow's artifact store {redact_credentials(artifacts)}".rstrip(), summarize_error(error)
    if isinstance(error, ExperimentDeleted):
        return Problem("server", str(error))
    if isinstance(error, ImportError):
        fix = f"Run `pip install {packages}`" if packages else "Install the package"
        return Problem("user", f"{store if artifacts else server} needs a package that is missing ({cause}). {fix}")
    if _SCHEME.search(text):
        return Problem("server", describe_missing_store(uri))
    if uri.startswith("databricks") and (_LOGIN.search(text) or _DATABRICKS_LOGIN.search(text)):
        fix = f"Set DATABRICKS_HOST and DATABRICKS_TOKEN. {SUBMITTED}"
        return Problem("user", f"{server} has missing or wrong credentials ({cause}). {fix}")
    if _LOGIN.search(text):
        fix = f"Set MLFLOW_TRACKING_USERNAME and MLFLOW_TRACKING_PASSWORD, or MLFLOW_TRACKING_TOKEN. {SUBMITTED}"
        fix = fix if uri.startswith("http") else "Check the credentials for tracking.uri"
        answer = "a web page" if "JSON format" in text else "401" if "401" in text else "a refusal"
        return Problem("user", f"{server} answered with {answer}: the credentials are missing or wrong. {fix}")
    if "Invalid Host header" in text:
        return Problem("server", f"{server} does not accept this host name. Add it to the server's --allowed-hosts")
    if _PERMISSION.search(text):
        fix = "Ask for the EDIT permission, or check MLFLOW_TRACKING_USERNAME or MLFLOW_TRACKING_TOKEN"
        return Problem("server", f"{server} answered with 403: these credentials may not write to {subject}. {fix}")
    if _TLS.search(text):
        fix = "Set MLFLOW_TRACKING_SERVER_CERT_PATH or MLFLOW_TRACKING_CLIENT_CERT_PATH, or for S3 AWS_CA_BUNDLE"
        return Problem("user", f"a TLS certificate was not accepted ({cause}). {fix}")
    if _STORE.search(text):
        fix = f"Check {credentials}. {SUBMITTED}" if credentials else "Give this machine write access to the store"
        return Problem("user", f"{store} cannot be written ({cause}). {fix}")
    return None


def describe_outage(error: Exception, uri: str) -> Problem:
    """Describe an error that may pass. `uri` is the tracking URI or the artifact location."""
    return Problem("", f"MLflow at {redact_credentials(uri)} is not available ({summarize_error(error)})")


def summarize_error(error: Exception) -> str:
    """Return the error's type and first line, without credentials."""
    first, *_ = str(error).splitlines() or [""]
    return redact_credentials(f"{type(error).__name__}: {first}")[:500]
