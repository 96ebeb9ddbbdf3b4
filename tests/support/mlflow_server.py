"""A real MLflow server in a separate process."""

from __future__ import annotations

import json
import os
import signal
import socket
from pathlib import Path
from typing import Any
from urllib.error import URLError
from urllib.request import urlopen

import requests

from tests.support.forked_command import Command
from tests.support.tracked_runs import sqlite_uri

ADMIN, PASSWORD = "admin", "a-password-for-tests"
AUTH_CONFIG = f"""[mlflow]
default_permission = READ
database_uri = sqlite:///auth.db
admin_username = {ADMIN}
admin_password = {PASSWORD}
auth_cache_ttl_seconds = 3600
"""


class MlflowServer:
    """A server on a SQLite file in `folder`. Call `start` to run it.

    Args:
        login: Require a login, as with `--app-name basic-auth`. `credentials` has the administrator's variables.
        python: The interpreter whose MLflow serves. By default the server is forked, which is faster.
        logged_models: If False, their endpoints answer 404, as in MLflow 2.
        database: The URL of a database to use instead of the file.
    """

    def __init__(
        self,
        folder: Path,
        *,
        login: bool = False,
        python: Path | str = "",
        logged_models: bool = True,
        database: str = "",
    ) -> None:
        self._database = database
        self._has_logged_models = logged_models
        self.folder, self._python = folder, str(python)
        self.credentials = {"MLFLOW_TRACKING_USERNAME": ADMIN, "MLFLOW_TRACKING_PASSWORD": PASSWORD} if login else {}
        self._port = socket.socket()  # stays bound, so that the port is reserved while the server is down
        self._port.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._port.bind(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._port.getsockname()[1]}"
        self.uri = f"http://{self.address}"

    def start(self) -> None:
        """Start the server as `mlflow server` would, but in a single process. Poll `healthy` before using it."""
        environment = {
            "MLFLOW_DISABLE_TELEMETRY": "true",
            "MLFLOW_SERVER_ENABLE_JOB_EXECUTION": "false",
            "_MLFLOW_SERVER_FILE_STORE": self._database
            or (  # another version of MLflow has another schema
                f"sqlite:///{self.folder}/mlflow.db" if self._python else sqlite_uri(self.folder)
            ),
            "_MLFLOW_SERVER_ARTIFACT_ROOT": "mlflow-artifacts:/",
            "_MLFLOW_SERVER_ARTIFACT_DESTINATION": str(self.folder / "server-artifacts"),
            "_MLFLOW_SERVER_SERVE_ARTIFACTS": "true",
        }
        app = ["mlflow.server.fastapi_app:app"]
        if not self._has_logged_models:
            app = [f"{__name__}:serve_without_logged_models"]
        if self.credentials:
            app = ["mlflow.server.auth:create_app", "--factory"]
            (self.folder / "auth.ini").write_text(AUTH_CONFIG)
            environment |= {
                "MLFLOW_AUTH_CONFIG_PATH": str(self.folder / "auth.ini"),
                "MLFLOW_FLASK_SERVER_SECRET_KEY": "a key for tests",
                "_MLFLOW_SGI_NAME": "uvicorn",
            }
        host, port = self.address.split(":")
        self._process = Command(
            f"{__name__}:serve",
            json.dumps([self._python, *app, f"--host={host}", f"--port={port}", "--log-level=warning"]),
            output=self.folder / "server.log",
            folder=self.folder,
            environment=environment,
        )

    def add_user(self, name: str) -> dict[str, str]:
        """Create a user, who can read but not change what others own. Return the variables that log the user in."""
        user = {"username": name, "password": PASSWORD}
        url = f"{self.uri}/api/2.0/mlflow/users/create"
        requests.post(url, json=user, auth=(ADMIN, PASSWORD), timeout=60).raise_for_status()
        return self.credentials | {"MLFLOW_TRACKING_USERNAME": name}

    @property
    def pid(self) -> int:
        return self._process.pid

    def signal(self, number: signal.Signals) -> None:
        self._process.send_signal(number)

    def stop(self) -> None:
        self._process.close()

    def healthy(self) -> bool:
        try:
            with urlopen(f"{self.uri}/health", timeout=5) as answer:
                return bool(answer.status == 200)
        except URLError, OSError:
            return False


async def serve_without_logged_models(scope: Any, receive: Any, send: Any) -> None:
    """MLflow's ASGI application without the endpoints that MLflow 3 added for models."""
    from mlflow.server.fastapi_app import app

    if any(part in scope.get("path", "") for part in ("/logged-models", "/runs/outputs")):
        scope = {**scope, "path": "/api/2.0/mlflow/absent"}
    await app(scope, receive, send)


def serve(argument: str) -> None:
    """Entry point of the server's process."""
    python, *words = json.loads(argument)
    if python:
        os.execv(python, [python, "-I", "-m", "uvicorn", *words])
    import uvicorn

    uvicorn.main(words)
