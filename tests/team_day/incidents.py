"""The day's incidents. Each waits for work that it can hit, and checks the response."""

import re
import time
from collections import Counter
from contextlib import suppress
from threading import Event, Thread

import psutil

from tests.support.breakable_gpus import break_gpus, repair_gpus
from tests.team_day.report import wait_for
from tests.team_day.services import GPUS
from tests.team_day.team import HABITS, LOCAL_USER, Submission
from tests.team_day.worker_records import load_records, read_clock
from tests.team_day.workloads import make_command, read_log

PATIENCE_S = 300
OUTAGE_S = 10
NEAR_S = 8
"""A process that works has a record within this time."""

LOSS = re.compile(r"(?:member_restarted|lost worker|out of memory|low on memory|memory_gb)(?!.*was moved).{0,150}")


def list_working(team):
    """Return the records of the processes that work on GPUs now. A dry run is too brief to count."""
    records = (record for record in load_records(team.folder) if record.gpus and record.last_s >= record.first_s + 3)
    return [record for record in records if record.last_s > read_clock() - NEAR_S and psutil.pid_exists(record.pid)]


def find_busiest_node(team):
    working = wait_for(lambda: list_working(team), PATIENCE_S)
    return Counter(node for node, _ in {(record.node, record.run) for record in working}).most_common(1)[0][0]


def get_node_state(team, name):
    return next(node.state for node in team.client.nodes() if node.name == name)


def edit_projects(team):
    with team.lock:
        team.factor += 1
        for user in HABITS:
            (team.folder / user / "settings.py").write_text(f"FACTOR = {team.factor}\n")
        team.report.figures["Unfinished runs at the edit"] = len(team.list_unfinished())


def edit_and_submit_urgent_run(team):
    """Take the node of a run whose project has just been edited, so that its workers start again after the edit."""

    def list_victims():
        own = (record for record in list_working(team) if team.submissions[record.run].user == LOCAL_USER)
        return [record for record in own if (run := team.client.run(record.run)).done < 0.7 * run.total]

    victim = wait_for(list_victims, PATIENCE_S)[0]
    edit_projects(team)
    workload = make_command("urgent", 30, team.factor)
    spec = {
        "command": {**workload.spec["command"], "processes": 1},
        "resources": {"per_worker": {"gpu": GPUS, "labels": {"host": victim.node}}},
        "schedule": {"priority": 9},
    }
    team.submit("urgent", spec, Submission("eve", "urgent", workload))
    submitted_s = read_clock()
    records = wait_for(lambda: load_records(team.folder, "urgent"), PATIENCE_S)
    assert records, f"the urgent run did not start: {team.client.run('urgent').why}"
    team.report.figures["Urgent run: submission to first instruction"] = f"{records[0].first_s - submitted_s:.0f} s"
    has_restarted = wait_for(lambda: load_records(team.folder, victim.run)[-1].born_s > submitted_s, PATIENCE_S)
    team.report.expect(has_restarted, f"{victim.run} did not give way to the urgent run and go on")
    assert wait_for(lambda: "urgent" in team.finished, PATIENCE_S), "the urgent run did not end"


def leak_memory(team):
    report = team.report
    node = find_busiest_node(team)
    logs = (team.services.state / "controller").glob("*.log")
    offsets = {log.stem: log.stat().st_size for log in logs}
    ended = Event()

    def report_memory():
        while not ended.wait(0.1):
            leaked_bytes = 0
            for record in load_records(team.folder, "leak"):
                with suppress(psutil.NoSuchProcess):
                    leaked_bytes += psutil.Process(record.pid).memory_info().rss
            team.services.report_memory(node, leaked_bytes)

    resources = {"per_worker": {"memory_gb": 0.25, "labels": {"host": node}}}
    spec = {"command": {"args": ["python", "leak.py", "leak"]}, "resources": resources}
    team.submit("leak", spec, Submission("ben", "leak", None))
    Thread(target=report_memory, daemon=True).start()
    if not wait_for(lambda: "leak" in team.finished, PATIENCE_S):
        team.client.cancel("leak")
    time.sleep(NEAR_S)
    ended.set()

    run = team.client.run("leak")
    report.figures["Leak: reason"] = run.why
    is_explained = "memory_gb" in run.why and re.search(r"\d Gi?B", run.why)
    report.expect(run.status == "failed" and is_explained, f"the leaking run is {run.status}: {run.why}")
    starts = load_records(team.folder, "leak")
    report.expect(len(starts) == 1, f"the leaking run started {len(starts)} times")
    on_node = (record for record in load_records(team.folder) if record.node == node and record.run != "leak")
    neighbours = {record.run for record in on_node if record.born_s < starts[0].last_s < record.last_s + NEAR_S}
    report.figures["Leak: other runs on its node"] = len(neighbours)
    report.expect(neighbours, "the leaking run had no neighbour")
    for neighbour in neighbours:
        losses = LOSS.findall(read_log(team.services.state / neighbour, offsets.get(neighbour, 0)))
        report.expect(not losses, f"{neighbour}, a neighbour of the leak, lost processes: {losses[:3]}")


def break_cuda(team):
    node = find_busiest_node(team)
    team.broken_nodes.add(node)
    hit = sorted({record.run for record in list_working(team) if record.node == node})
    break_gpus(team.folder / node)
    broken_s = read_clock()
    team.report.figures["Broken CUDA: runs on the node"] = f"{node}: {', '.join(hit)}"
    assert wait_for(lambda: get_node_state(team, node) == "cordoned", PATIENCE_S), f"{node} stayed in service"
    with team.lock:
        team.cordoned_nodes.add(node)
    team.report.figures["Broken CUDA: time to the cordon"] = f"{read_clock() - broken_s:.0f} s"


def kill_controller(team):
    with team.lock:
        team.report.figures["Killed controller: unfinished runs"] = len(team.list_unfinished())
        team.services.controllers[-1].close()
        killed_s = read_clock()
        time.sleep(OUTAGE_S)
        team.services.start_controller()
        team.report.figures["Killed controller: outage"] = f"{read_clock() - killed_s:.0f} s"


def repair_cuda(team):
    (node,) = team.broken_nodes
    team.cordoned_nodes.clear()
    repair_gpus(team.folder / node)
    repaired_s = read_clock()
    assert wait_for(lambda: get_node_state(team, node) in ("ready", "suspect"), PATIENCE_S), f"{node} did not return"
    team.report.figures["Broken CUDA: repair to service"] = f"{read_clock() - repaired_s:.0f} s"


INCIDENTS = {
    0.1: edit_and_submit_urgent_run,
    0.22: leak_memory,
    0.35: break_cuda,
    0.43: kill_controller,
    0.5: repair_cuda,
}
"""By the fraction of the day. One that takes long delays the next. The runs that they hold up can still end in time."""
