"""Notifications about finished runs, sent to a server on loopback."""

from __future__ import annotations

import json
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread

import pytest

from ripieno.orchestrator.controller.admin_settings import parse_policy, save_setting
from ripieno.orchestrator.controller.engine_processes import EngineExit
from ripieno.orchestrator.controller.main_loop import run_background_tasks
from ripieno.orchestrator.controller.webhooks import RETRY_DELAYS_S, deliver_notifications
from tests.controller.test_controller import Cluster
from tests.controller.test_team_policy import add
from tests.support.remote_worker import wait_until


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.received.append((self.path, json.loads(body or "null")))
        self.send_response(self.server.status)
        self.send_header("Location", "/elsewhere")
        self.end_headers()

    do_GET = do_POST  # noqa: N815

    def log_message(self, *_):
        pass


@pytest.fixture
def server(queue, monkeypatch):
    """A server with two pending notifications: run a is done, and b has failed."""
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.received, server.status, url = [], 200, f"http://127.0.0.1:{server.server_port}"
        Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        webhooks = {
            "chat": {"url": f"{url}/chat"},
            "ops": {"url": f"{url}/ops", "all_runs": True, "statuses": ["failed"]},
        }
        save_setting(queue, parse_policy(json.dumps({"webhooks": webhooks})))
        cluster = Cluster(queue)
        add(queue, "a", spec={"schedule": {"notify": ["chat"]}})
        add(queue, "b", account="vision")
        cluster.look(1.0)
        cluster.engines.ended("a", "done")
        cluster.engines.ended("b", "failed")
        cluster.engines.ends["b"] = EngineExit("failed", "<!channel>")
        cluster.look(2.0)
        yield server
        server.shutdown()


def test_each_webhook_is_called_once_per_run(queue, server):
    for now_s in (3.0, 1e6):
        deliver_notifications(queue, now_s)
    assert [(path, body["run"], body["status"], body["project"]) for path, body in server.received] == [
        ("/chat", "a", "done", None),
        ("/ops", "b", "failed", "vision"),
    ]
    assert (server.received[1][1]["why"], "<" in server.received[1][1]["text"]) == ("<!channel>", False)


def test_a_failed_delivery_is_repeated_by_the_next_leader(queue, server):
    server.status = 503
    for now_s in (3.0, 4.0):
        deliver_notifications(queue, now_s)
    assert len(server.received) == 2
    server.status = 200
    with run_background_tasks(queue):
        wait_until(lambda: len(server.received) == 4)


def test_redirects_are_not_followed_and_retries_end(queue, server):
    server.status = 302
    for day in range(1, 20):
        deliver_notifications(queue, day * 86400.0)
    assert [path for path, _ in server.received] == ["/chat", "/ops"] * (1 + len(RETRY_DELAYS_S))


def test_a_removed_webhook_is_not_called(queue, server):
    save_setting(queue, parse_policy("{}"))
    deliver_notifications(queue, 3.0)
    assert server.received == []


@pytest.mark.slow
def test_each_retry_waits_for_its_delay(queue, server):
    server.status = 503
    now_s = 3.0
    deliver_notifications(queue, now_s)
    for attempts, delay_s in enumerate(RETRY_DELAYS_S, 1):
        now_s += delay_s
        deliver_notifications(queue, now_s - 1)
        assert len(server.received) == 2 * attempts
        deliver_notifications(queue, now_s)
        assert len(server.received) == 2 * (attempts + 1)
