"""A bucket is enough to continue a run: real engines and a real S3 server."""

import json
import signal
import sys
import time
from shutil import rmtree

import pytest

from ripieno.orchestrator.engine.journal.records import Resumed, Snapshot
from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome
from tests.support.message_assertions import Mentions
from tests.support.paced_jobs import Machine, finish, wait_for
from tests.support.s3_server import s3_server
from tests.support.soak_marks import soak_only

pytestmark = pytest.mark.e2e


RUN = ("run", "spec.json", "--name", "job", "--resume")
TRAIN = {"workers": 2, "batch_size": 8, "epochs": 60, "quorum": "full", "evaluate_every": {"epochs": 30}}
SEARCH = {"workers": 2, "method": "random"}
VERBS = {
    "train": {"train": {**TRAIN, "checkpoints": {"every": {"epochs": 1}, "keep": 2}}},
    "all-reduce": {"train": {**TRAIN, "exchange": "collective"}},
    "federate": {"federate": {"workers": 2, "clients": 2, "rounds": 40, "aggregation": "fedavg"}},
    "search": {"search": {**SEARCH, "trials": 40, "epochs": 1, "space": {"optimizer.lr": {"log": [0.01, 0.1]}}}},
    "function": {
        "task": None,
        "search": {
            **SEARCH,
            "objective": "paced:objective",
            "metric": "loss",
            "trials": 200,
            "space": {"x": {"float": [0, 1]}},
        },
    },
    "merge": {"merge": {"workers": 1, "parents": {"count": 12}, "method": "greedy_soup"}},
    "compress": {"compress": {"start": "run:base", "method": [{"round": {"step": [n / 50 for n in range(1, 40)]}}]}},
    "predict": {"predict": {"workers": 1, "start": "run:base", "part_size": 1}},
    "chain": {"train": {"workers": 1}, "then": [{"train": TRAIN}, {"predict": {"workers": 1}}]},
}
SCRIPT = """
import os, pathlib, sys, time
file = pathlib.Path(sys.argv[1], "nested", "starts")
file.parent.mkdir(exist_ok=True)
with file.open("a") as starts:
    starts.write("x")
while os.path.exists(os.environ["PACE"]):
    time.sleep(0.1)
"""


@pytest.fixture(scope="module")
def s3():
    with s3_server() as server:
        yield server


@pytest.fixture
def make_machine(s3, tmp_path):
    def make(name, **spec):
        shared = {"storage": s3.make_uri(tmp_path.name), "times": {"snapshot_s": 0.5}}
        return Machine(tmp_path / name, s3.environment, **shared | spec)

    return make


@pytest.fixture
def count_backups(s3, tmp_path):
    def count(run="job"):
        try:
            files = json.loads(s3.read(f"{tmp_path.name}/{run}/journal/manifest.json"))["files"]
        except OSError, ValueError:
            return 0
        return sum(name.startswith("segment") for name in files)

    return count


@pytest.mark.parametrize("verb", ["train", *soak_only(*[*VERBS][1:])])
def test_the_same_command_continues_a_killed_run_on_an_empty_disk(s3, make_machine, count_backups, tmp_path, verb):
    stage = "job.2-train" if verb == "chain" else "job"
    if verb in ("compress", "predict"):  # a source that only the first machine has
        make_machine("first", train={"workers": 1}, storage=None).run("run", "spec.json", "--name", "base")
    first, third = (make_machine(name, **VERBS[verb]) for name in ("first", "third"))
    second = make_machine("second", **VERBS[verb], storage=s3.make_uri(tmp_path.name).replace("127.0.0.1", "localhost"))
    first.pace.touch()
    with first.start(*RUN) as job:
        wait_for(job, lambda: count_backups(stage) >= 4)
    before = first.read_records(stage)
    rmtree(first.folder)

    second.run(*RUN)
    after = second.read_records(stage)
    kept = [type(record) for record in after].index(Resumed)
    assert repr(after[:kept]) == repr(before[:kept])
    assert any(isinstance(record, Snapshot) for record in after[:kept])
    second.run("replay", "job")
    folder = second.folder / "runs" / stage
    outputs = [*folder.glob("model.safetensors"), *folder.glob("results/*.*"), *folder.glob("checkpoints/*")]
    assert outputs
    for file in outputs:
        assert s3.read(f"{tmp_path.name}/{stage}/{file.relative_to(folder)}") == file.read_bytes()
    for part in ("values", "checkpoints"):
        assert len(s3.list_keys(f"{tmp_path.name}/{stage}/{part}/")) == len([*folder.glob(f"{part}/*")])

    third.run(*RUN)
    assert len(third.read_records(stage)) == len(after), "a finished run is not repeated"
    third.run("download", "job", "downloaded")


@pytest.mark.soak
@pytest.mark.parametrize("trial", ["", *soak_only("trial-0/")])
def test_a_commands_checkpoints_follow_it_to_an_empty_disk(s3, make_machine, tmp_path, trial):
    spec = {"task": None, "times": None, "command": {"args": [sys.executable, "-c", SCRIPT, "{checkpoint_dir}"]}}
    if trial:
        command = [sys.executable, "-c", SCRIPT + "\nprint('RIPIENO_METRICS 1')", "{checkpoint_dir}"]
        search = {"command": command, "space": {"x": {"choice": [1]}}, "mode": "min", "workers": 1}
        spec = {"task": None, "times": {"snapshot_s": 1}, "search": search}
    first, second = (make_machine(name, **spec) for name in ("first", "second"))
    first.pace.touch()
    key = f"{tmp_path.name}/job/checkpoints/{trial}nested/starts"
    with first.start(*RUN) as job:
        wait_for(job, lambda: s3.list_keys(key))
    rmtree(first.folder)
    second.run(*RUN)
    assert s3.read(key) == b"xx"
    assert not (second.folder / "s3:").exists()


@pytest.mark.parametrize("fault", ["cut", *soak_only("stall", "fail")])
def test_training_finishes_during_an_outage_and_is_uploaded_after_it(s3, make_machine, count_backups, tmp_path, fault):
    machine = make_machine("only", **VERBS["train"])
    machine.pace.touch()
    with machine.start(*RUN) as job:
        wait_for(job, lambda: count_backups() >= 2)
        getattr(s3.proxy, fault)()
        try:
            wait_for(job, lambda: "copy_failed" in job.read_output())
            machine.pace.unlink()
            wait_for(job, (machine.folder / "runs/job/outcome.json").exists)
        finally:
            s3.proxy.heal()
        finish(job)
    assert (
        s3.read(f"{tmp_path.name}/job/model.safetensors")
        == (machine.folder / "runs/job/model.safetensors").read_bytes()
    )


@pytest.mark.soak
@pytest.mark.timeout(1500)
def test_an_outage_of_ten_minutes_neither_stops_training_nor_fills_the_disk(s3, make_machine, count_backups):
    machine = make_machine("only", train={**TRAIN, "epochs": 2000}, times={"snapshot_s": 5})
    machine.pace.touch()
    with machine.start(*RUN) as job:
        wait_for(job, lambda: count_backups() >= 2)
        with s3.outage():
            for _ in range(10):
                results = machine.count_results()
                time.sleep(60)
                assert machine.count_results() > results
                assert len([*machine.folder.glob("runs/job/values/*")]) < 30
            backups = count_backups()
        wait_for(job, lambda: count_backups() > backups + 50)


@pytest.mark.soak
def test_a_run_whose_last_upload_fails_exits_with_1_and_a_resume_completes_it(
    s3, make_machine, count_backups, tmp_path
):
    machine = make_machine("only", train=TRAIN)
    machine.pace.touch()
    with machine.start(*RUN) as job:
        wait_for(job, lambda: count_backups() >= 2)
        with s3.outage():
            machine.pace.unlink()
            wait_for(job, (machine.folder / "runs/job/outcome.json").exists)
            job.send_signal(signal.SIGTERM)
            assert "ripieno resume job" in finish(job, 1)
    machine.run("resume", "job")
    assert s3.list_keys(f"{tmp_path.name}/job/model.safetensors")


def test_of_two_simultaneous_jobs_one_is_refused(make_machine):
    machines = [make_machine(name, train=TRAIN) for name in ("a", "b")]
    for machine in machines:
        machine.pace.touch()
    with machines[0].start(*RUN) as a, machines[1].start(*RUN) as b:
        while a.poll() is None and b.poll() is None:
            time.sleep(0.1)
        winner, loser = (a, b) if a.poll() is None else (b, a)
        assert finish(loser, 2) == Mentions("job … another job")
        for machine in machines:
            machine.pace.unlink()
        finish(winner)


@pytest.mark.soak
def test_a_frozen_job_that_was_replaced_overwrites_nothing(s3, make_machine, count_backups, tmp_path):
    first, second = (make_machine(name, train=TRAIN, times={"snapshot_s": 5}) for name in ("first", "second"))

    def read_bucket():
        return {key: s3.read(key) for key in s3.list_keys(f"{tmp_path.name}/job/") if "/leases/" not in key}

    first.pace.touch()
    with first.start(*RUN) as frozen:
        wait_for(frozen, lambda: count_backups() >= 2)
        frozen.send_signal(signal.SIGSTOP)
        second.run(*RUN)
        finished = read_bucket()
        frozen.send_signal(signal.SIGCONT)
        assert finish(frozen, 2) == Mentions("job … another job")
    assert first.run("resume", "job", code=1) == Mentions("backup … does not match")
    first.run(*RUN)
    assert read_bucket() == finished
    assert len({load_outcome(each.folder / "runs/job").weights_sha256 for each in (first, second)}) == 1
    assert any(first.folder.glob("runs/.superseded-*/job/journal"))


@pytest.mark.parametrize("words", [RUN, ("run", "spec.json", "--check")], ids=["resume", "check"])
@pytest.mark.parametrize("fault", [{"AWS_SECRET_ACCESS_KEY": "wrong"}, {"AWS_ACCESS_KEY_ID": "reader"}])
def test_unusable_credentials_are_reported_before_training(make_machine, words, fault):
    machine = make_machine("only", train=TRAIN)
    machine.environment |= fault
    assert "AWS_ACCESS_KEY_ID" in machine.run(*words, code=2)
    assert not (machine.folder / "runs/job").exists()
