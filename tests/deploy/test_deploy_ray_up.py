"""The machines of deploy/ray-up.yaml start Ray and run the job in the file's header.

Namespaces stand for AWS's machines, and this Python environment for the one that `setup_commands` install. The
autoscaler, which would call AWS, is left out.
"""

import json
import re
import secrets
import sys

import pytest
import yaml
from ray.autoscaler._private.util import prepare_config

from benchmarks.testbed import Hosts
from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome
from tests.support.containers import Container, skip_without
from tests.support.deploy_image import DEPLOY, ROOT
from tests.support.ray_environment import make_ray_home

pytestmark = [pytest.mark.e2e, pytest.mark.soak, pytest.mark.timeout(600)]

TEXT = (DEPLOY / "ray-up.yaml").read_text()
TOKEN = secrets.token_hex(32)


def start_machine(hosts, host, config, kind, resources):
    home = f"/home/{config['auth']['ssh_user']}"
    variables = {"HOME": home, "RAY_HEAD_IP": hosts[0].address, "RAY_OVERRIDE_RESOURCES": json.dumps(resources)}
    machine = Container(hosts, host, kind, variables)
    (token,) = (target for target, source in config["file_mounts"].items() if source == "~/.ray/auth_token")
    machine.locate(token).parent.mkdir(parents=True)
    machine.locate(token).write_text(TOKEN)
    machine.locate(f"{home}/ripieno").mkdir()
    machine.locate(f"{home}/ripieno/.venv").symlink_to(sys.prefix)
    make_ray_home(machine.locate(home))
    for command in config["initialization_commands"]:
        machine.run("bash", "-c", command)
    (start,) = (command for command in config[f"{kind}_start_ray_commands"] if "ray start" in command)
    start = re.sub(r" --autoscaling-config=\S+", "", start)
    machine.run("bash", "-c", f"source ~/.bashrc; {start}", PATH="/usr/sbin:/usr/bin:/sbin:/bin")
    return machine


def test_the_headers_job_trains_on_the_started_machines():
    skip_without()
    config = prepare_config(yaml.safe_load(TEXT))
    (submit,) = re.findall(r"RAY_ADDRESS=.*", TEXT.replace("\\\n#", ""))
    with Hosts(2) as hosts:
        head = start_machine(hosts, hosts[0], config, "head", config["available_node_types"]["head"]["resources"])
        start_machine(hosts, hosts[1], config, "worker", {"CPU": 8})
        head.wait_for_port(52365)
        head.run("bash", "-c", f"source ~/.bashrc; cd {ROOT}; {submit} --set train.epochs=0.5")
        folder = head.locate("/home/ubuntu/runs/fashion")
        assert load_outcome(folder).outcome == "done"
        assert list(folder.rglob("model.safetensors"))
