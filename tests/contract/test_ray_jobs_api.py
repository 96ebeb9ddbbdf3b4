"""Ray's own client gets the same from Ray's Jobs server and from the controller. CI runs it with each supported Ray."""

import asyncio
import os
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import pytest
import requests
from ray.exceptions import AuthenticationError

from tests.support.ray_head import RAY, ray_head
from tests.support.ray_job_queue import (
    PATIENCE_S,
    PATIENT_RAY,
    await_end,
    await_line,
    connect,
    start_job_queue,
    wait_for,
)
from tests.support.user_projects import write_files

pytestmark = [pytest.mark.e2e, pytest.mark.alone, pytest.mark.timeout(900)]

PROGRAM = """
import json, os, sys
import ray, helpers

ray.init()
seed = 3
print("job:", json.loads(os.environ["RAY_JOB_CONFIG_JSON_ENV_VAR"])["metadata"]["job_submission_id"])
print("task:", *ray.get(ray.remote(lambda: (helpers.NAME, open("data.txt").read(), os.environ["WORD"])).remote()))
print("arguments:", *sys.argv[1:], "é")
"""


class Server(NamedTuple):
    url: str
    token: str

    @property
    def jobs(self):
        return connect(self.url, self.token)

    def call(self, *words):
        environment = {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": self.token, "RAY_ADDRESS": self.url}
        return subprocess.run([RAY, "job", *words], env=environment, capture_output=True, text=True, check=False)


def takes_jobs(server):
    """Ray's server answers before the agent that starts its jobs does."""
    with suppress(RuntimeError):
        return server.jobs.submit_job(entrypoint="true")


@pytest.fixture(scope="module", params=["ray", "ripieno"])
def server(request, tmp_path_factory):
    if request.param == "ray":
        with ray_head(1, PATH=f"{Path(RAY).parent}:{os.environ['PATH']}", **PATIENT_RAY) as head:
            found = Server(head.environment["RAY_ADDRESS"], Path(head.environment["RAY_AUTH_TOKEN_PATH"]).read_text())
            wait_for(lambda: takes_jobs(found))
            yield found
    else:
        with start_job_queue(tmp_path_factory.mktemp("queue"), nodes=0) as queue:
            yield Server(queue.url, queue.client.admit("ann").token)
            queue.await_empty()


def follow(jobs, job):
    async def collect():
        return "".join([text async for text in jobs.tail_job_logs(job)])

    return asyncio.run(collect())


def test_a_job_gets_its_runtime_environment_and_can_be_listed_read_and_deleted(server, tmp_path):
    write_files(tmp_path, {"a/run.py": PROGRAM, "a/data.txt": "rows", "helpers/__init__.py": "NAME = 'module'"})
    jobs, before_ms = server.jobs, 1000 * time.time() - 1
    files = {"working_dir": str(tmp_path / "a"), "py_modules": [str(tmp_path / "helpers")]}
    entrypoint = "python run.py '{seed}' $WORD | cat"
    options = {"runtime_env": {**files, "env_vars": {"WORD": "set"}}, "metadata": {"team": "vision"}}
    assert jobs.submit_job(entrypoint=entrypoint, submission_id="first", **options) == "first"
    with pytest.raises(RuntimeError, match=r"(?s)status code [45]00.*already exists"):
        jobs.submit_job(entrypoint="true", submission_id="first")

    followed = follow(jobs, "first")
    info = jobs.get_job_info("first")
    assert (info.type, info.status, info.driver_exit_code, info.error_type) == ("SUBMISSION", "SUCCEEDED", 0, None)
    assert (info.entrypoint, info.metadata, info.runtime_env["env_vars"]) == (
        entrypoint,
        {"team": "vision"},
        {"WORD": "set"},
    )
    assert before_ms <= info.start_time <= info.end_time <= 1000 * time.time() + 1
    for log in (followed, jobs.get_job_logs("first")):
        lines = [line for line in log.splitlines() if line.startswith(("job:", "task:", "arguments:"))]
        assert lines == ["job: first", "task: module rows set", "arguments: {seed} set é"]
    assert [job.status for job in jobs.list_jobs() if job.submission_id == "first"] == ["SUCCEEDED"]
    wait_for(lambda: not jobs.stop_job("first"))

    assert jobs.delete_job("first")
    for call in (jobs.get_job_info, jobs.get_job_logs, jobs.stop_job, jobs.delete_job):
        with pytest.raises(RuntimeError, match="status code 404"):
            call("first")


def test_the_command_line_shows_a_failure_and_its_exit_code(server):
    submitted = server.call("submit", "--submission-id", "bad", "--", "sh", "-c", "echo out; echo why >&2; exit 3")
    assert submitted.returncode == 1, submitted
    assert {"out", "why"} <= set(submitted.stdout.splitlines())
    info = server.jobs.get_job_info("bad")
    assert (info.status, info.driver_exit_code, info.error_type) == ("FAILED", 3, "JOB_ENTRYPOINT_COMMAND_ERROR")
    for text in (info.message, server.call("logs", "-f", "bad").stdout):
        assert {"out", "why"} <= set(text.splitlines())
    assert "failed" in server.call("status", "bad").stdout
    assert "'bad'" in server.call("list").stdout
    assert server.call("delete", "bad").returncode == 0
    assert server.call("status", "bad").returncode == 1


@pytest.mark.soak
def test_a_running_job_is_not_deleted_and_gets_sigterm_when_it_is_stopped(server):
    jobs = server.jobs
    job = jobs.submit_job(entrypoint="trap 'echo saved; exit' TERM; echo started; sleep 900 & wait")
    await_line(jobs, job, "started")
    wait_for(lambda: jobs.get_job_status(job) == "RUNNING")
    with pytest.raises(RuntimeError, match="non-terminal"):
        jobs.delete_job(job)
    assert server.call("stop", job).returncode == 0
    info = jobs.get_job_info(job)
    assert (info.status, info.driver_exit_code) == ("STOPPED", None)
    assert "saved" in jobs.get_job_logs(job).splitlines()


@pytest.mark.soak
@pytest.mark.parametrize("server", ["ripieno"], indirect=True)  # Ray first copies the virtual environment, for minutes
def test_a_failing_pip_fails_the_job_with_its_output(server):
    pip = {"packages": ["no-such-package"], "pip_install_options": ["--no-index", "--disable-pip-version-check"]}
    info = await_end(server.jobs, server.jobs.submit_job(entrypoint="true", runtime_env={"pip": pip}))
    assert (info.status, info.error_type, info.driver_exit_code) == ("FAILED", "RUNTIME_ENV_SETUP_FAILURE", None)
    assert "no-such-package" in info.message


def test_a_missing_or_wrong_token_is_refused(server):
    with pytest.raises(AuthenticationError, match="Authentication failed"):
        connect(server.url, "wrong")
    assert requests.get(f"{server.url}/api/jobs/", timeout=PATIENCE_S).status_code == 401
