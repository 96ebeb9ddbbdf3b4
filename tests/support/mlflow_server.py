"""A real MLflow server in a separate process."""

from __future__ import annotations

import signal
import socket
from pathlib import Path
from urllib.error import URLError
from urllib.request import urlopen

from tests.support.forked_command import Command
from tests.support.tracked_runs import sqlite_uri


class MlflowServer:
    """A server on a SQLite file in `folder`. Call `start` to run it."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._port = socket.socket()  # stays bound, so that the port is reserved while the server is down
        self._port.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._port.bind(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._port.getsockname()[1]}"
        self.uri = f"http://{self.address}"

    def start(self) -> None:
        """Start the server as `mlflow server` would."""
        self._process = Command(
            f"{__name__}:serve",
            self.address,
            output=self.folder / "server.log",
            folder=self.folder,
            environment={
                "MLFLOW_DISABLE_TELEMETRY": "true",
                "_MLFLOW_SERVER_FILE_STORE": sqlite_uri(self.folder),
                "_MLFLOW_SERVER_ARTIFACT_ROOT": "mlflow-artifacts:/",
                "_MLFLOW_SERVER_ARTIFACT_DESTINATION": str(self.folder / "server-artifacts"),
                "_MLFLOW_SERVER_SERVE_ARTIFACTS": "true",
            },
        )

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
        except (URLError, OSError):
            return False


def serve(address: str) -> None:
    """Entry point of the server's process."""
    import uvicorn

    host, port = address.split(":")
    uvicorn.run("mlflow.server.fastapi_app:app", host=host, port=int(port), log_level="warning")
