"""Ray's Jobs API on a queue that starts nothing: sizes, users, packages and TLS. tests/contract has what jobs do."""

import asyncio
import io
import ssl
import tarfile
import time
import zipfile
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest
import requests
from ray.exceptions import AuthenticationError
from ray.job_submission import JobSubmissionClient

from ripieno import Client
from ripieno.cluster.worker_connections import Address
from ripieno.orchestrator.controller import ray_package_store
from ripieno.orchestrator.controller.admission_control import AdmissionRules
from ripieno.orchestrator.controller.grpc_service import ServiceSettings, serve_rpcs
from ripieno.orchestrator.controller.ray_jobs_api import http_server
from ripieno.orchestrator.controller.run_deletion import DAY_S, PackageSweep
from ripieno.orchestrator.controller.run_queue import Queue
from ripieno.orchestrator.controller.run_submission import reveal_secrets
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.storage.withheld_values import SecretsMissing, insert_submitted
from ripieno.orchestrator.records.stored_specs import drop_format
from ripieno.orchestrator.runs.client.credentials_file import FILE, Access
from ripieno.orchestrator.runs.client.errors import Refused
from ripieno.orchestrator.runs.client.script_access import make_script_token
from tests.controller.test_node_placement import NodeCluster
from tests.support.ray_job_queue import connect
from tests.support.user_projects import write_files

pytestmark = pytest.mark.integration


@contextmanager
def serve(cluster, host="127.0.0.1"):
    rules = AdmissionRules({"CPU": 16, "GPU": 4}, largest_node={"CPU": 8, "GPU": 2})
    settings, said = ServiceSettings("127.0.0.1:0", rules, is_local=False, ray_jobs=Address(host, 0)), []
    with serve_rpcs(cluster.queue, cluster.heartbeats, settings, cluster.queue.folder / FILE, said.append):
        yield said[0].split()[-1]


@pytest.fixture
def cluster(tmp_path):
    cluster = NodeCluster(Queue(tmp_path / "runs"), 2, 2)
    cluster.now_s = time.time()
    cluster.settle()
    return cluster


@pytest.fixture
def api(cluster):
    with serve(cluster) as url:
        operator = Client(cluster.queue.state)
        tokens = {"ann": operator.admit("ann", projects=["lab"]).token, "ben": operator.admit("ben").token}

        def send(user, method, path, **options):
            return requests.request(method, url + path, headers={"Authorization": f"Bearer {tokens[user]}"}, **options)

        clients = {user: connect(url, token) for user, token in tokens.items()}
        yield SimpleNamespace(url=url, operator=operator, send=send, **clients)


@pytest.mark.parametrize(
    ("metadata", "nodes", "gpus", "cpus", "grows"),
    [
        ({}, 1, 0, 1, ["cpu", "gpu"]),
        ({"gpus": "1"}, 1, 1, 2, ["cpu"]),
        ({"gpus": " 4.0"}, 2, 2, 4, ["cpu"]),
        ({"gpus": "3", "cpus": "3"}, 3, 1, 1, []),
        ({"gpus": "2", "nodes": "2", "cpus": "5"}, 2, 1, 3, []),
        ({"cpus": "12"}, 2, 0, 6, ["gpu"]),
        ({"gpus": "0", "nodes": "2"}, 2, 0, 1, ["cpu"]),
    ],
)
def test_the_metadata_declares_the_size(cluster, api, metadata, nodes, gpus, cpus, grows):
    entry = cluster.queue.get(api.ann.submit_job(entrypoint="true", metadata=metadata))
    cluster.settle()
    grant = cluster.engines.grants[entry.run]
    assert (len(grant.nodes), grant.bundle.gpu, grant.bundle.cpu, entry.ray_job["grows"]) == (
        nodes,
        gpus,
        cpus,
        [*grows, "memory"],
    )


@pytest.mark.parametrize(
    ("options", "bundle", "hosts"),
    [
        ({"entrypoint_num_gpus": 1}, (1, 2, 0), "ab"),
        ({"entrypoint_num_gpus": 0.25, "entrypoint_num_cpus": 2.5}, (1, 3, 0), "ab"),
        ({"entrypoint_num_cpus": 5, "metadata": {"gpus": "1"}}, (1, 5, 0), "ab"),
        ({"entrypoint_num_gpus": 2, "metadata": {"cpus": "1"}}, (2, 1, 0), "ab"),
        ({"entrypoint_memory": 30 * 10**9}, (0, 1, 30), "ab"),
        ({"entrypoint_resources": {"node:__internal_head__": 0.01}}, (0, 1, 0), "ab"),
        ({"entrypoint_label_selector": {"host": "b"}}, (0, 1, 0), "b"),
        ({"entrypoint_label_selector": {"host": "in(x,a)"}}, (0, 1, 0), "a"),
        ({"entrypoint_label_selector": {"host": "!a"}}, (0, 1, 0), "b"),
    ],
)
def test_the_first_node_holds_the_entry_point(cluster, api, options, bundle, hosts):
    job = api.ann.submit_job(entrypoint="true", **options)
    cluster.settle()
    grant = cluster.engines.grants[job]
    assert (grant.bundle.gpu, grant.bundle.cpu, grant.bundle.memory_gb) == bundle
    assert cluster.places[job] in hosts


@pytest.mark.parametrize(("text", "hours"), [("1.5", 1.5), ("2", 2), ("00:45:00", 0.75), ("1-06:00:00", 30)])
def test_a_job_fails_at_its_time_limit(cluster, api, text, hours):
    job = api.ann.submit_job(entrypoint="true", metadata={"max_run_h": text})
    cluster.settle()
    cluster.settle(3600 * hours - 60)
    assert job in cluster.places
    cluster.settle(120)
    info = api.ann.get_job_info(job)
    assert (info.status, "max_run_h" in info.message, cluster.places) == ("FAILED", True, {})


@pytest.mark.parametrize("outcome", ["done", "failed"])
def test_a_job_starts_only_after_its_parents_have_succeeded(cluster, api, outcome):
    parents = [api.ann.submit_job(entrypoint="true", submission_id=name) for name in ("first", "second one")]
    child = api.ben.submit_job(entrypoint="true", metadata={"after": ", ".join(parents), "gpus": "4"})
    cluster.settle()
    for run, end in zip(sorted(cluster.places), ("done", outcome), strict=True):
        info = api.ben.get_job_info(child)
        assert (info.status, run in info.message, child in cluster.places) == ("PENDING", True, False)
        cluster.engines.ended(run, end)
        cluster.settle()
    assert (child in cluster.places) == (outcome == "done")
    assert ("failed" in api.ben.get_job_info(child).message) == (outcome == "failed")


def test_the_metadata_sets_the_keys_of_a_run(cluster, api):
    metadata = {"retries": "2", "preemptible": "false", "max_wait_h": "4", "experiment": "mine", "max_output_gb": ".5"}
    spec = cluster.queue.get(api.ann.submit_job(entrypoint="true", metadata=metadata)).spec
    assert (spec["command"]["retries"], spec["command"]["ray"]["max_output_gb"]) == (2, 0.5)
    assert (spec["schedule"], spec["tracking"]["experiment"]) == ({"preemptible": False, "max_wait_h": 4}, "mine")


def test_a_line_of_megabytes_reaches_a_client_that_follows_the_log(cluster, api):
    job, line = api.ann.submit_job(entrypoint="true"), "é" * 6_000_000 + "\n"
    write_files(cluster.queue.state / job, {"output.log": f"2027-01-01 10:00:00 (worker-0) {line}" * 2})
    api.ann.stop_job(job)
    cluster.settle()

    async def follow():
        return "".join([text async for text in api.ann.tail_job_logs(job)])

    assert [log == 2 * line for log in (asyncio.run(follow()), api.ann.get_job_logs(job))] == [True, True]


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        *(({"metadata": {"gpus": text}}, "gpus is") for text in ("many", "", "-1", "0.5", "nan", "1e3", "٢")),
        ({"metadata": {"nodes": "0"}}, "nodes is"),
        ({"metadata": {"gpus": "3", "nodes": "2"}}, "divided"),
        ({"metadata": {"gpus": "4"}}, "quota of ann is 3"),
        ({"metadata": {"gpus": "3", "nodes": "1"}}, "one node"),
        ({"metadata": {"cpus": "17"}}, "cluster has 16"),
        ({"metadata": {"gpus": "1", "gpu_type": "H100"}}, "H100"),
        ({"metadata": {"priority": "9"}}, "at most 5"),
        ({"metadata": {"project": "other"}}, "allowed projects: lab"),
        ({"metadata": {"resumes": "maybe"}}, "resumes is"),
        ({"metadata": {"gpus": "1"}, "entrypoint_num_gpus": 2}, "--entrypoint-num-gpus"),
        ({"entrypoint_resources": {"worker": 1}}, "entrypoint_resources"),
        ({"entrypoint_num_gpus": 3}, "one node"),
        ({"entrypoint_num_cpus": 9}, "one node"),
        ({"metadata": {"memory_gb": "1"}, "entrypoint_memory": 2 * 10**9}, "--entrypoint-memory"),
        ({"entrypoint_num_gpus": 1, "entrypoint_resources": {"accelerator_type:H100": 0.001}}, "H100"),
        ({"entrypoint_label_selector": {"zone": "mars"}}, "zone=mars"),
        ({"entrypoint_label_selector": {"ray.io/market-type": "spot"}}, "market-type=spot"),
        *(({"metadata": {"max_run_h": text}}, "max_run_h is") for text in ("0", "-1", "1:30", "1,5", "0:00:00", "inf")),
        ({"metadata": {"retries": "-1"}}, "retries is"),
        ({"metadata": {"retries": "1", "requeue": "false"}}, "requeue"),
        ({"metadata": {"after": "unknown"}}, "unknown.*does not exist"),
        ({"metadata": {"after": "itself"}, "submission_id": "itself"}, "cycle"),
        ({"metadata": {"notify": "chat"}}, "no webhook"),
        ({"runtime_env": {"env_vars": {"RAY_JOB_STOP_WAIT_TIME_S": "9000"}}}, "RAY_JOB_STOP_WAIT_TIME_S"),
        ({"entrypoint": " "}, "entry point is empty"),
    ],
)
def test_a_job_that_cannot_run_is_refused_with_its_cause(cluster, api, options, cause):
    api.operator.set_policy({"default": {"gpus": 3, "max_priority": 5}})
    with pytest.raises(RuntimeError, match=f"status code 400.*{cause}"):
        api.ann.submit_job(**{"entrypoint": "true", **options})
    assert not cluster.queue.list_all()


@pytest.mark.parametrize("body", [b"", b"[]", b'{"entrypoint": 1}', b'{"entrypoint": "a", "later": 1}', b"\xff"])
def test_a_malformed_request_is_refused(api, body):
    assert api.send("ann", "POST", "/api/jobs/", data=body).status_code == 400


def test_a_waiting_job_is_an_ordinary_run_and_says_why_it_waits(cluster, api, monkeypatch):
    monkeypatch.setattr(http_server, "QUIET_S", 0.0)
    api.ben.submit_job(entrypoint="true", metadata={"gpus": "4", "priority": "3"})
    job = api.ann.submit_job(entrypoint="python train.py", metadata={"gpus": "1", "priority": "2", "project": "lab"})
    cluster.settle()
    entry, info = cluster.queue.get(job), api.ann.get_job_info(job)
    assert (entry.user, entry.account, entry.priority, api.operator.run(job).task) == (
        "ann",
        "lab",
        2,
        "python train.py",
    )
    assert (info.status, info.message, info.end_time) == ("PENDING", entry.why, None)
    assert "0 are free" in entry.why

    async def follow():
        async for text in api.ann.tail_job_logs(job):
            assert entry.why in text
            assert api.ann.stop_job(job)
            cluster.settle()

    asyncio.run(follow())
    assert api.ann.get_job_status(job) == "STOPPED"
    assert len(cluster.engines.started) == 1


@pytest.mark.parametrize("name", ["a b/../c", "last", "é", "x" * 150, "<b>", "mlflow.db"])
def test_any_submission_id_names_one_job(cluster, api, name):
    assert api.ann.submit_job(entrypoint="true", submission_id=name) == name
    with pytest.raises(RuntimeError, match="already exists"):
        api.ben.submit_job(entrypoint="true", submission_id=name)
    assert [job.submission_id for job in api.ann.list_jobs()] == [name]
    assert api.send("ann", "GET", f"/api/jobs/{requests.utils.quote(name, safe='')}").json()["submission_id"] == name


def test_other_runs_are_no_jobs_and_users_cannot_add_nodes_to_a_job(api):
    api.operator.submit({"command": ["echo", "ray"]}, name="plain")
    assert not api.ann.list_jobs()
    with pytest.raises(RuntimeError, match="404"):
        api.ann.stop_job("plain")
    with pytest.raises(Refused, match="joins"):
        api.operator.submit({"command": {"args": ["a"], "ray": {"joins": "plain"}}})


def test_another_user_sees_no_secret_of_a_job_and_cannot_change_it(cluster, api):
    variables = {"env_vars": {"UNMARKED": "made-up-variable"}}
    job = api.ann.submit_job(entrypoint="python a.py --hf_token=made-up-option", runtime_env=variables)
    assert str(api.ann.get_job_info(job)).count("made-up") == 2
    assert "made-up" not in str([api.ben.get_job_info(job), api.ben.list_jobs(), api.operator.run(job).spec])
    for change in (api.ben.stop_job, api.ben.delete_job):
        with pytest.raises(RuntimeError, match="belongs to ann"):
            change(job)
    assert cluster.queue.get(job).wish == "run"
    assert [(row.user, bool(row.refused)) for row in api.operator.audit(name=job)] == [
        ("ann", False),
        *[("ben", True)] * 2,
    ]


def test_a_jobs_variables_are_stored_only_with_its_submission(cluster, api):
    variables = {"env_vars": {"UNMARKED": "made-up-variable", "EMPTY": ""}}
    job = api.ann.submit_job(entrypoint="python a.py --hf_token=made-up-option", runtime_env=variables)
    cluster.settle()
    files = RunFolder(cluster.queue.state / job)
    stored = {file for file in files.state.rglob("*") if file.is_file() and b"made-up" in file.read_bytes()}
    assert stored == {files.submission}
    spec = cluster.queue.get(job).spec
    assert [*spec["command"]["ray"]["runtime_env"]["env_vars"]] == ["UNMARKED", "EMPTY"]
    assert insert_submitted(files, spec)["command"]["ray"]["runtime_env"] == variables
    files.submission.unlink()
    with pytest.raises(SecretsMissing, match="UNMARKED"):
        insert_submitted(files, spec)


def test_specs_that_differ_only_in_a_hidden_value_are_different_runs(cluster, api):
    def submit(value):
        api.operator.submit({"command": ["a", "--caption_key", value]}, name="one")

    submit("title")
    submit("title")
    with pytest.raises(Refused, match="different spec"):
        submit("caption")
    RunFolder(cluster.queue.state / "one").submission.unlink()
    submit("title")
    assert reveal_secrets(cluster.queue.folder, cluster.queue.get("one")).spec["command"]["args"][2] == "title"


def test_an_entry_of_an_earlier_release_keeps_the_secrets_in_its_spec(cluster, api):
    spec = {"command": ["a", "--hf_token=made-up-option"]}
    api.operator.submit(spec, name="old")
    files = RunFolder(cluster.queue.state / "old")
    earlier = drop_format(insert_submitted(files, cluster.queue.get("old").spec)) | {"behavior": 7}
    cluster.queue.change("old", spec=earlier)
    files.submission.unlink()
    assert insert_submitted(files, cluster.queue.get("old").spec) == earlier
    api.operator.submit(spec, name="old")
    assert insert_submitted(files, cluster.queue.get("old").spec) == earlier


def test_only_a_users_own_valid_token_submits(cluster, api):
    viewer = connect(api.url, api.operator.admit("vic", role="view").token)
    with pytest.raises(RuntimeError, match="role view"):
        viewer.submit_job(entrypoint="true")
    entry = cluster.queue.get(api.ann.submit_job(entrypoint="true"))
    cluster.settle()
    state_token = Access.read(cluster.queue.folder / FILE).token
    with pytest.raises(requests.HTTPError):
        connect(api.url, make_script_token(state_token, entry.run, entry.submitted_s))
    api.operator.dismiss("ann")
    with pytest.raises(AuthenticationError):
        api.ann.list_jobs()


def make_zip(files):
    with zipfile.ZipFile(data := io.BytesIO(), "w") as archive:
        for name, content in files.items():
            archive.writestr(name, content, zipfile.ZIP_DEFLATED)
    return data.getvalue()


def make_tar(name, link=""):
    with tarfile.open(fileobj=(data := io.BytesIO()), mode="w:gz") as archive:
        info = tarfile.TarInfo(name)
        info.linkname, info.type = link, tarfile.SYMTYPE if link else tarfile.REGTYPE
        archive.addfile(info)
    return data.getvalue()


def read_upload(cluster, job):
    (package,) = Path(cluster.queue.get(job).cwd).iterdir()
    return zipfile.ZipFile(package).read("run.py")


def test_users_packages_are_apart_and_outlast_the_store(cluster, api, tmp_path):
    folder = {"working_dir": str(write_files(tmp_path / "project", {"run.py": "of ann"}))}
    first = api.ann.submit_job(entrypoint="true", runtime_env=folder)
    uri = api.ann.get_job_info(first).runtime_env["working_dir"]
    path = f"/api/packages/gcs/{uri.removeprefix('gcs://')}"
    assert [api.send(user, "GET", path).status_code for user in ("ann", "ben")] == [200, 404]
    with pytest.raises(RuntimeError, match="ben has not uploaded"):
        api.ben.submit_job(entrypoint="true", runtime_env={"working_dir": uri})
    assert api.send("ben", "PUT", path, data=make_zip({"run.py": "of ben"})).ok
    later = [jobs.submit_job(entrypoint="true", runtime_env=folder) for jobs in (api.ann, api.ben)]
    PackageSweep(cluster.queue).enforce(time.time() + 2 * DAY_S)
    assert api.send("ann", "GET", path).status_code == 404
    assert [read_upload(cluster, job) for job in (first, *later)] == [b"of ann", b"of ann", b"of ben"]


@pytest.mark.parametrize(
    ("name", "data", "cause"),
    [
        ("a.zip", b"no archive", "damaged"),
        ("a.zip", make_zip({"a": "text" * 99})[:-30], "damaged"),
        ("a.whl", make_zip({"a": "abcdefgh"}).replace(b"KLJNIMK", b"KLJNIMM"), "damaged"),
        ("a.tar.gz", make_tar("a")[:30], "damaged"),
        ("a.zip", make_zip({"b/../../a": ""}), "outside"),
        ("a.zip", make_zip({"/etc/a": ""}), "outside"),
        ("a.tar.gz", make_tar("a", link="/etc"), "outside"),
        ("a.zip", bytes(3 << 20), "at most"),
        ("a.zip", make_zip({"a": bytes(5 << 20)}), "at most"),
        ("..%2Fa.zip", make_zip({}), "not the name"),
        ("a.sh", b"", "not the name"),
    ],
    ids=range(11),
)
def test_a_bad_package_is_refused_and_not_kept(cluster, api, monkeypatch, name, data, cause):
    monkeypatch.setattr(http_server, "MAX_PACKAGE_BYTES", 1 << 20)
    monkeypatch.setattr(ray_package_store, "MAX_UNPACKED_BYTES", 4 << 20)
    answer = api.send("ann", "PUT", f"/api/packages/gcs/{name}", data=data)
    assert (answer.status_code, cause in answer.text) == (400, True), answer.text
    assert not list(cluster.queue.folder.rglob("a.*"))


@pytest.mark.parametrize("host", ["localhost", "127.0.0.1"])
def test_beyond_loopback_it_uses_tls_with_the_certificate_of_an_access_file(cluster, tmp_path, host):
    with serve(cluster, "0.0.0.0") as url:
        access, port = Client(cluster.queue.state).admit("ann"), url.rpartition(":")[2]
        (certificate := tmp_path / "controller.pem").write_text(access.certificate)
        headers = {"Authorization": f"Bearer {access.token}"}
        jobs = JobSubmissionClient(f"https://{host}:{port}", headers=headers, verify=str(certificate))
        jobs.stop_job(job := jobs.submit_job(entrypoint="true"))
        cluster.settle()

        async def follow():
            return [text async for text in jobs.tail_job_logs(job)]

        jobs._ssl_context.verify_flags |= ssl.VERIFY_X509_STRICT  # as from Python 3.13 on
        assert asyncio.run(follow()) == []
        for unsafe in (f"http://{host}:{port}", f"https://{host}:{port}"):
            with pytest.raises(ConnectionError):
                JobSubmissionClient(unsafe, headers=headers)


def test_a_client_that_follows_a_log_learns_that_the_controller_has_gone(cluster):
    async def follow():
        with serve(cluster) as url:
            jobs = connect(url, Client(cluster.queue.state).admit("ann").token)
            job = jobs.submit_job(entrypoint="true")
            write_files(cluster.queue.state / job, {"output.log": "2027-01-01 10:00:00 (worker-0) first\n"})
            lines = jobs.tail_job_logs(job)
            assert await anext(lines) == "first\n"
        with pytest.raises(RuntimeError, match="closed unexpectedly"):
            await anext(lines)

    asyncio.run(follow())


def test_a_taken_port_names_the_option(cluster):
    with Address("127.0.0.1", 0).listen() as taken:
        settings = ServiceSettings("127.0.0.1:0", AdmissionRules({}), ray_jobs=Address(*taken.getsockname()))
        with (
            pytest.raises(OSError, match="--ray-jobs"),
            serve_rpcs(cluster.queue, cluster.heartbeats, settings, cluster.queue.folder / FILE),
        ):
            pass
