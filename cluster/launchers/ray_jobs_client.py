"""A client for the Ray Jobs REST API."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

from ripieno.cluster.launchers.errors import ClusterError
from ripieno.cluster.launchers.ray_queries import REQUEST_TIMEOUT_S, get_jobs_api_address, make_auth_headers

NOT_FOUND = 404
STOP_S = "600"
"""Grace period between SIGTERM and SIGKILL when a job is stopped. Ray's default is 3 s."""


class RayJobs:
    """Jobs of the cluster at `address` (host:port). Every method raises OSError if the Jobs API is unavailable."""

    def __init__(self, address: str) -> None:
        self._address = address

    def submit(self, job: str, command: str, environment: Mapping[str, str], memory_bytes: int) -> None:
        """Run a shell command as a job, in a working directory chosen by Ray. Idempotent."""
        if self._send_request("GET", job) is None:
            body = {
                "submission_id": job,
                "entrypoint": command,
                "entrypoint_memory": memory_bytes,
                "runtime_env": {"env_vars": {**environment, "RAY_JOB_STOP_WAIT_TIME_S": STOP_S}},
            }
            self._send_request("POST", "", body)

    def is_job_active(self, job: str) -> bool:
        """Return whether the job is pending or running."""
        text = self._send_request("GET", job)
        return text is not None and text["status"] in ("PENDING", "RUNNING")

    def stop(self, job: str) -> None:
        """Send SIGTERM to the job, and SIGKILL after STOP_S."""
        self._send_request("POST", f"{job}/stop")

    def _send_request(self, method: str, path: str, body: object = None) -> Mapping[str, Any] | None:
        """Send a request and return the response, or None if the job does not exist."""
        url = f"{self._get_dashboard_url()}/api/jobs/{path}"  # first, because this reloads Ray's token settings
        headers = {"Content-Type": "application/json", **make_auth_headers()}
        request = Request(url, None if body is None else json.dumps(body).encode(), headers, method=method)
        try:
            with urlopen(request, timeout=REQUEST_TIMEOUT_S) as answer:
                text: Mapping[str, Any] = json.load(answer)
                return text
        except HTTPError as error:
            if error.code == NOT_FOUND:
                return None
            raise OSError(f"Ray rejected the job request: {error.read().decode(errors='replace')}") from error

    def _get_dashboard_url(self) -> str:
        """Return the URL of the dashboard, which serves the Jobs API."""
        try:
            address = get_jobs_api_address(self._address)
        except ClusterError as error:
            raise OSError(str(error)) from error
        if not address:
            raise OSError(
                f"the Ray cluster at {self._address} has no dashboard, which the Ray Jobs API requires; start the "
                "head node with --include-dashboard=true"
            )
        return f"http://{address}"
