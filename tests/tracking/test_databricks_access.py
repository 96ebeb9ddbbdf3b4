"""Checks before training against a stand-in for a Databricks workspace on loopback."""

import json
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

import pytest

from ripieno.orchestrator.tracking.mlflow_destination import Destination
from ripieno.orchestrator.tracking.mlflow_preflight import find_problem

pytestmark = [pytest.mark.integration, pytest.mark.soak]

EXPERIMENT = {
    "experiment_id": "1",
    "lifecycle_stage": "active",
    "artifact_location": "dbfs:/databricks/mlflow-tracking/1",
}
ANSWERS = {
    "experiments/get-by-name": {"experiment": EXPERIMENT},
    "/Me": {"userName": "ada"},
    "schemas/main.owned": {"owner": "ada"},
    "schemas/main.granted": {"owner": "bob"},
    "schemas/main.closed": {"owner": "bob"},
    "schema/main.granted": {"privilege_assignments": [{"privileges": [{"privilege": "CREATE_MODEL"}]}]},
    "schema/main.closed": {"privilege_assignments": [{"privileges": [{"privilege": "USE_SCHEMA"}]}]},
}


class Workspace(BaseHTTPRequestHandler):
    def do_GET(self):
        found = [answer for route, answer in ANSWERS.items() if self.path.partition("?")[0].endswith(route)]
        self.send_response(200 if found else 404)
        self.end_headers()
        missing = {"error_code": "RESOURCE_DOES_NOT_EXIST", "message": "missing"}
        self.wfile.write(json.dumps(found[0] if found else missing).encode())


@pytest.mark.parametrize(
    ("schema", "fixed_by"), [("owned", None), ("granted", None), ("closed", ""), ("typo", "server")]
)
def test_the_schema_of_a_new_model_is_checked(monkeypatch, schema, fixed_by):
    with ThreadingHTTPServer(("127.0.0.1", 0), Workspace) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        monkeypatch.setenv("DATABRICKS_HOST", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("DATABRICKS_TOKEN", "none")
        monkeypatch.setenv("DATABRICKS_AUTH_TYPE", "pat")
        problem = find_problem(Destination("databricks", "/Shared/a"), [f"main.{schema}.digits"])
        server.shutdown()
    assert (problem and problem.fixed_by) == fixed_by, problem
    assert problem is None or f"main.{schema}" in problem.message
