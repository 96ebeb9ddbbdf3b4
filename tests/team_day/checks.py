"""The checks of each run, and of the whole day."""

from collections import Counter, defaultdict

import pytest
from mlflow import MlflowClient

from tests.team_day.fast_controller import SPEED
from tests.team_day.worker_records import load_records, sum_held_s
from tests.team_day.workloads import KINDS

USAGE_TOLERANCE = 0.05
REAL_S_PER_HOUR = 3600 / SPEED


def check_result(team, run):
    report = team.report
    recorded_s = sum_held_s(load_records(team.folder, run.run))[run.run]
    usage = f"{run.used_hours * REAL_S_PER_HOUR:.0f} {run.resource}-s charged, {recorded_s:.0f} recorded"
    report.log(f"{run.run} is {run.status}: {usage}, {run.evictions} preemptions")
    workload = team.submissions[run.run].workload
    if workload and report.expect(run.status == "done", f"{run.run} is {run.status}: {run.why}"):
        result = workload.read_result(team.services.state / run.run)
        is_right = result == pytest.approx(workload.expected, rel=1e-5)
        report.expect(is_right, f"{run.run} gave {result}, not {workload.expected}")
        report.figures["Runs with their known result"] += is_right


def check_nodes(team):
    for node in team.client.nodes():
        is_out = node.state in ("cordoned", "draining", "absent") and node.name not in team.broken_nodes
        team.report.expect(not is_out, f"the healthy node {node.name} is {node.state}: {node.reason}")
        is_back = node.state in ("ready", "suspect") and node.name in team.cordoned_nodes
        team.report.expect(not is_back, f"{node.name} is {node.state} although CUDA is broken: {node.reason}")


def check_counts(team):
    report = team.report
    kinds = Counter(submission.kind for submission in team.submissions.values())
    report.figures["Healthy runs"] = kinds.total() - kinds["leak"]
    report.figures["Runs by kind"] = ", ".join(f"{kind} {count}" for kind, count in kinds.items())
    report.figures["Preemptions"] = sum(run.evictions for run in team.finished.values())
    report.expect(kinds.keys() >= KINDS.keys(), f"nobody submitted {KINDS.keys() - kinds.keys()}")


def check_usage(team):
    """Compare `usage` with the workers' records, for each user and for each resource."""
    charged_h = Counter()
    for row in team.client.usage():
        charged_h.update({"GPU": row.gpu_hours, "CPU": row.cpu_hours, row.user: row.gpu_hours + row.cpu_hours})
        team.report.expect(not row.gpus and not row.cpus, f"resources are still charged: {row}")
    records = load_records(team.folder)
    gpu_runs = {record.run for record in records if record.gpus}
    recorded_h = Counter()
    for run, held_s in sum_held_s(records).items():
        for subject in ("GPU" if run in gpu_runs else "CPU", team.submissions[run].user):
            recorded_h[subject] += held_s / REAL_S_PER_HOUR
    for subject in sorted(charged_h | recorded_h):
        error = charged_h[subject] / max(recorded_h[subject], 1e-9) - 1
        text = f"{charged_h[subject]:.1f} h charged, {recorded_h[subject]:.1f} h recorded, {error:+.1%}"
        team.report.figures[f"Usage of {subject}"] = text
        team.report.expect(abs(error) <= USAGE_TOLERANCE, f"usage of {subject}: {text}")


def check_gpus_are_exclusive(team):
    holders = defaultdict(list)
    for record in sorted(load_records(team.folder), key=lambda record: record.first_s):
        for gpu in record.gpus:
            others = {other.run for other in holders[record.node, gpu] if other.last_s > record.first_s} - {record.run}
            team.report.expect(not others, f"{record.run} shared GPU {gpu} of {record.node} with {others}")
            holders[record.node, gpu].append(record)


def check_mlflow(team):
    mlflow = MlflowClient(team.services.mlflow.uri)
    experiments = [experiment.experiment_id for experiment in mlflow.search_experiments()]
    for name, run in team.finished.items():
        found = mlflow.search_runs(experiments, f"tags.`ripieno.run` = '{name}'")
        statuses = [each.info.status for each in found if "mlflow.parentRunId" not in each.data.tags]
        expected = {"done": "FINISHED", "failed": "FAILED", "cancelled": "KILLED"}[run.status]
        team.report.expect(statuses == [expected], f"{name} is {run.status}, but MLflow has {statuses}")


def check_service_logs(team):
    for number, controller in enumerate(team.services.controllers):
        for text in ("Traceback", "main process died"):
            team.report.expect(text not in controller.read_output(), f"controller-{number}.log has '{text}'")
    for file in (team.folder / "ray" / "session_latest" / "logs").glob("raylet*.out"):
        has_killed = "low on memory" in (text := file.read_text(errors="replace")) or "due to memory pressure" in text
        team.report.expect(not has_killed, f"Ray killed workers for lack of memory; see {file}")


FINAL_CHECKS = (check_counts, check_usage, check_gpus_are_exclusive, check_mlflow, check_service_logs)
