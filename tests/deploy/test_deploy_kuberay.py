"""The Pods of the Helm chart and of rayjob.yaml run a job, with their own commands, variables, volumes and probes.

There is no kubelet, so namespaces stand for Pods. KubeRay's operator is imitated: it turns rayStartParams into
a bash command, passes the token, and submits a RayJob's entrypoint.
"""

import json
import secrets
from urllib.parse import urlencode

import pytest
import yaml

from benchmarks.testbed import Hosts
from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome
from tests.support.containers import Container, locate_volume, skip_without
from tests.support.deploy_image import DEPLOY
from tests.support.deployed_controller import require_run_is_tracked, require_submitted_run_trains
from tests.support.external_programs import run

pytestmark = [pytest.mark.e2e, pytest.mark.soak, pytest.mark.timeout(600)]

SECRET = {"auth_token": secrets.token_hex(32)}
TOKEN = {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": SECRET["auth_token"]}
WGET = ["wget", "--quiet", "--tries=1", "--output-document=/dev/null"]


def read_variables(container, machine=""):
    variables = {}
    for entry in container.get("env", ()):
        if "value" in entry:
            variables[entry["name"]] = entry["value"]
        elif field := entry["valueFrom"].get("fieldRef"):
            variables[entry["name"]] = {"spec.nodeName": machine}[field["fieldPath"]]
        elif (source := entry["valueFrom"]["secretKeyRef"])["key"] in SECRET or not source.get("optional"):
            variables[entry["name"]] = SECRET[source["key"]]
    return variables


def create_pod(hosts, host, name, pod):
    claims = {each["name"]: each["persistentVolumeClaim"] for each in pod["volumes"] if "persistentVolumeClaim" in each}
    mounts = [mount for container in pod["containers"] for mount in container["volumeMounts"]]
    volumes = {mount["mountPath"]: claims[mount["name"]]["claimName"] for mount in mounts if mount["name"] in claims}
    return Container(hosts, host, name, volumes=volumes)


def start_ray_node(hosts, host, name, group, *options, machine="machine"):
    spec = group["template"]["spec"]
    (container,) = spec["containers"]
    parameters = {"num-cpus": container["resources"]["limits"].get("cpu"), **group["rayStartParams"]}
    pod = create_pod(hosts, host, name, spec)
    words = [f"--{key}={value}" for key, value in parameters.items()]
    script = " ".join(["echo $$ >/tmp/first.pid; ray start --block", *options, *words])  # KubeRay begins with ulimit
    pod.start(["/bin/bash", "-c", "--", script], **TOKEN, **read_variables(container, machine))
    return pod


def evict(pod, group):
    """Stop a Pod as the kubelet does, and require that it ends within its grace period."""
    spec = group["template"]["spec"]
    assert "lifecycle" not in spec["containers"][0]
    script = "read pid </tmp/first.pid; kill -TERM $pid; while kill -0 $pid; do sleep 0.5; done"
    pod.run("timeout", str(spec["terminationGracePeriodSeconds"]), "sh", "-c", script)


def start_ray_cluster(hosts, name, cluster):
    """Start the head on host 0, and the Pods of the only worker group on the next hosts. Return all Pods."""
    assert cluster["authOptions"]["mode"] == "token"
    service, (group,) = f"{name}-head-svc", cluster["workerGroupSpecs"]
    head = start_ray_node(hosts, hosts[0], service, cluster["headGroupSpec"], "--head", "--dashboard-host=0.0.0.0")
    head.wait_for_port(6379)
    workers = [
        start_ray_node(hosts, hosts[number], f"worker-{number}", group, f"--address={service}:6379")
        for number in range(1, group["replicas"] + 1)
    ]
    for pod in (head, *workers):
        pod.wait_for_check([*WGET, "http://127.0.0.1:52365/api/local_raylet_healthz"])
    return head, *workers


def start_deployment(hosts, host, deployment, services):
    template = deployment["spec"]["template"]
    pod = create_pod(hosts, host, deployment["metadata"]["name"], template["spec"])
    for service in services:
        if service["spec"]["selector"].items() <= template["metadata"]["labels"].items():
            pod.add_name(service["metadata"]["name"])
    for container in template["spec"]["containers"]:
        pod.start([*container["command"], *container.get("args", ())], **read_variables(container))
    return pod


def wait_for_probes(pod, deployment):
    for container in deployment["spec"]["template"]["spec"]["containers"]:
        ports = {port["name"]: port["containerPort"] for port in container["ports"]}
        for probe in (value for key, value in container.items() if key.endswith("Probe")):
            if request := probe.get("httpGet"):
                pod.wait_for_check([*WGET, f"http://{pod.host.address}:{ports[request['port']]}{request['path']}"])
            else:
                pod.wait_for_port(ports[probe["tcpSocket"]["port"]])
        for port in ports.values():
            pod.wait_for_port(port)


def read_page_as_user(laptop, origin):
    token = json.loads((laptop.locate(laptop.workdir) / "ann.json").read_text())["token"]
    form = [f"--header=Origin: {origin}", f"--post-data={urlencode({'token': token})}"]
    return laptop.run("wget", "--no-verbose", "--output-document=-", *form, f"{origin}/sign-in")


def render_chart(values):
    """Return the chart's documents by kind and name, and its Services."""
    skip_without("helm", "wget")
    done = run("helm", "template", "ours", DEPLOY / "helm" / "ripieno", "--set", values)
    assert done.returncode == 0, done.stderr
    documents = [document for document in yaml.safe_load_all(done.stdout) if document]
    named = {(document["kind"], document["metadata"]["name"]): document for document in documents}
    return named, [document for document in documents if document["kind"] == "Service"]


def test_the_charts_pods_train_and_track_a_submitted_run():
    named, services = render_chart("ui.enabled=true,ui.behindProxy=true,ray.workers=1")
    deployments = [named["Deployment", "ours-controller"], named["Deployment", "ours-mlflow"]]
    with Hosts(5) as hosts:
        controller = start_deployment(hosts, hosts[2], deployments[0], services)
        mlflow = start_deployment(hosts, hosts[3], deployments[1], services)
        start_ray_cluster(hosts, "ours", named["RayCluster", "ours"]["spec"])
        wait_for_probes(controller, deployments[0])
        wait_for_probes(mlflow, deployments[1])

        laptop = Container(hosts, hosts[4], "laptop")
        require_submitted_run_trains(controller, laptop, "ours:7300")
        controller.host.environment |= read_variables(deployments[0]["spec"]["template"]["spec"]["containers"][0])
        require_run_is_tracked(controller)
        assert (locate_volume(hosts, "ours-queue") / "queue.db").is_file()
        assert (locate_volume(hosts, "ours-mlflow") / "mlflow.db").is_file()
        assert "first" in read_page_as_user(laptop, "http://ours-ui:7302")


def test_a_command_saves_on_an_evicted_pod_and_the_next_pod_keeps_the_machines_cordon():
    named, services = render_chart("ray.workers=1")
    cluster = named["RayCluster", "ours"]["spec"]
    (group,) = cluster["workerGroupSpecs"]
    script = (
        "if [ -e /state/saved ]; then echo $KUBERNETES_NODE_NAME >/state/resumed; exit; fi; "
        "trap 'sleep 5; touch /state/saved; exit' TERM; touch /state/started; sleep 900 & wait"
    )
    with Hosts(5) as hosts:
        _, worker = start_ray_cluster(hosts, "ours", cluster)
        controller = start_deployment(hosts, hosts[2], named["Deployment", "ours-controller"], services)
        wait_for_probes(controller, named["Deployment", "ours-controller"])
        settings = ["--set=state=/state", "--set=tracking.enabled=false", "--set=times.heartbeat_s=10"]
        controller.run("ripieno", "submit", "--detach", *settings, "--", "sh", "-c", script)
        controller.wait_for_check(["test", "-e", "/state/started"])
        controller.run("ripieno", "controller", "cordon", "machine", "--state=/state")

        def wait_for_state(state):
            controller.wait_for_check(
                ["sh", "-c", f"ripieno controller nodes --state=/state | grep 'machine .*{state}'"]
            )

        evict(worker, group)
        volume = locate_volume(hosts, "ours-state")
        assert (volume / "saved").exists()
        wait_for_state("absent")
        start_ray_node(hosts, hosts[3], "worker-2", group, "--address=ours-head-svc:6379")
        wait_for_state("cordoned")
        start_ray_node(hosts, hosts[4], "worker-3", group, "--address=ours-head-svc:6379", machine="other")
        controller.wait_for_check(["test", "-s", "/state/resumed"])
        assert (volume / "resumed").read_text() == "other\n"


def test_the_ray_jobs_entrypoint_trains_and_stores_the_run_on_its_volume():
    skip_without("wget")
    job, claim = yaml.safe_load_all((DEPLOY / "kuberay" / "rayjob.yaml").read_text())
    spec = job["spec"]
    with Hosts(4) as hosts:
        head, *_ = start_ray_cluster(hosts, "job", spec["rayClusterSpec"])
        head.wait_for_port(8265)
        runtime = json.dumps(yaml.safe_load(spec["runtimeEnvYAML"]))
        submit = ["ray", "job", "submit", f"--address=http://{head.name}:8265", f"--runtime-env-json={runtime}"]
        submitter = Container(hosts, hosts[3], "submitter", TOKEN)
        submitter.run(*submit, "--", *spec["entrypoint"].split(), "--set", "train.epochs=0.5")
        folder = locate_volume(hosts, claim["metadata"]["name"]) / "runs" / "fashion"
        assert load_outcome(folder).outcome == "done"
        assert list(folder.rglob("model.safetensors"))
