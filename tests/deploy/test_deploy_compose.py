"""The services of deploy/compose.yaml run a submitted job, with the file's commands, variables and health checks.

There is no Docker engine, so namespaces stand for containers. The entry points of PostgreSQL's and SeaweedFS's images
are imitated with this machine's versions of those programs.
"""

import json
import secrets
import shutil
from concurrent.futures import ThreadPoolExecutor
from graphlib import TopologicalSorter

import pytest

from benchmarks.testbed import Hosts
from tests.support.containers import PATIENCE_S, Container, locate_volume, skip_without
from tests.support.deploy_image import DEPLOY
from tests.support.deployed_controller import require_run_is_tracked, require_submitted_run_trains
from tests.support.external_programs import run
from tests.support.postgresql import find_programs

pytestmark = [pytest.mark.e2e, pytest.mark.soak, pytest.mark.timeout(600)]

POSTGRES_ENTRYPOINT = """
export PGDATA=/var/lib/postgresql/data PGHOST=/tmp PGUSER=$POSTGRES_USER
echo "$POSTGRES_PASSWORD" >/tmp/password
initdb --username="$PGUSER" --pwfile=/tmp/password --no-sync --encoding=UTF8 --locale=C
echo "host all all all scram-sha-256" >>$PGDATA/pg_hba.conf
pg_ctl --wait --options="-k /tmp -c listen_addresses=" start
createdb "$PGUSER"
for file in /docker-entrypoint-initdb.d/*.sql; do psql --set=ON_ERROR_STOP=1 --file="$file"; done
pg_ctl --wait stop
exec postgres -k /tmp -c 'listen_addresses=*' -c fsync=off
"""


def resolve_file():
    values = {name: secrets.token_hex(32) for name in ("POSTGRES_PASSWORD", "RAY_AUTH_TOKEN", "S3_SECRET")}
    done = run("docker-compose", "-f", DEPLOY / "compose.yaml", "config", "--format", "json", **values)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def create_container(hosts, host, name, compose):
    service = compose["services"][name]
    volumes = {volume["target"]: volume["source"] for volume in service.get("volumes", ())}
    container = Container(hosts, host, name, service["environment"], volumes)
    for config in service.get("configs", ()):
        file = container.locate(config["target"])
        file.parent.mkdir(parents=True)
        file.write_text(compose["configs"][config["source"]]["content"])
    return container


def make_command(service):
    arguments = service.get("command") or []
    if service["image"].startswith("postgres:"):
        as_nobody = ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups"]
        return [*as_nobody, "sh", "-ec", f"PATH={find_programs()}:$PATH\n{POSTGRES_ENTRYPOINT}"]
    if "seaweedfs:" in service["image"]:
        return ["weed", *arguments, "-dir=/data", "-volume.max=100", "-master.telemetry=false"]
    return [*service["entrypoint"], *arguments]


def bring_up(container, service, dependencies):
    """Start a service after its dependencies, and wait until it is healthy or has completed."""
    for dependency in dependencies:
        dependency.result()
    if "healthcheck" not in service:
        container.run(*make_command(service))
        return None
    process = container.start(make_command(service))
    kind, *check = service["healthcheck"]["test"]
    assert kind == "CMD"
    container.wait_for_check(check)
    return process


def test_a_submitted_run_trains_and_is_tracked_in_postgresql_and_the_object_store():
    skip_without("docker-compose", "weed", "wget", "nc")
    if find_programs() is None:
        pytest.skip("needs PostgreSQL")
    compose = resolve_file()
    services = compose["services"]
    needs = {name: service.get("depends_on", {}) for name, service in services.items()}
    with Hosts(len(services) + 1) as hosts, ThreadPoolExecutor(len(services)) as threads:
        shutil.chown(locate_volume(hosts, "postgres"), "nobody")
        containers, started = {}, {}
        for host, name in zip(hosts, services, strict=False):
            containers[name] = create_container(hosts, host, name, compose)
        for name in TopologicalSorter(needs).static_order():
            dependencies = [started[other] for other in needs[name]]
            started[name] = threads.submit(bring_up, containers[name], services[name], dependencies)
        processes = {name: future.result() for name, future in started.items()}

        controller, (port,) = containers["controller"], services["controller"]["ports"]
        laptop = Container(hosts, hosts[len(services)], "laptop")
        require_submitted_run_trains(controller, laptop, f"controller:{port['target']}")
        require_run_is_tracked(controller)
        assert not list(locate_volume(hosts, "state").rglob("*.db"))

        (script,) = (each for each in controller.host.list_processes() if each.ppid() == processes["controller"].pid)
        script.terminate()
        assert processes["controller"].wait(PATIENCE_S) == 143
