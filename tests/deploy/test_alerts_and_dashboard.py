"""Alerts and the dashboard query existing metrics, in valid Prometheus expressions."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest
import yaml
from prometheus_client import generate_latest

from ripieno.orchestrator.controller.prometheus_metrics import RUN_GAUGES

DEPLOY = Path(__file__).parents[2] / "deploy"
ALERTS = DEPLOY / "prometheus" / "alerts.yaml"

METRICS = {
    "ripieno_runs": ["status"],
    "ripieno_capacity": ["kind"],
    "ripieno_used": ["kind"],
    "ripieno_oldest_wait_seconds": [],
    "ripieno_leads": [],
    "ripieno_scheduling_errors_total": [],
    "ripieno_webhook_failures_total": [],
    "ripieno_wait_seconds_bucket": ["le"],
    "ripieno_decision_seconds_bucket": ["le"],
    "ripieno_ended_total": ["status"],
    "ripieno_engine_deaths_total": [],
    "ripieno_preemptions_total": [],
    "ripieno_database_errors_total": [],
    "ripieno_node_state": ["node", "state", "reason"],
    "ripieno_node_speed": ["node"],
    "ripieno_node_faults_total": ["kind"],
    **{name: ["run"] for name in RUN_GAUGES},
}
"""The metrics that the controller exports, with their labels."""


def alerts() -> Sequence[Mapping[str, Any]]:
    return [rule for group in yaml.safe_load(ALERTS.read_text())["groups"] for rule in group["rules"]]


def panels() -> Sequence[str]:
    dashboard = json.loads((DEPLOY / "grafana" / "ripieno.json").read_text())
    found = [target["expr"] for panel in dashboard["panels"] for target in panel["targets"]]
    return [expression.replace("$__rate_interval", "5m") for expression in found]


def test_the_expected_metrics_match_the_controllers_exports() -> None:
    page = generate_latest().decode()
    kinds = dict(re.findall(r"^# TYPE (ripieno_\w+) (\w+)$", page, re.MULTILINE))
    names = {f"{name}_bucket" if kind == "histogram" else name for name, kind in kinds.items()}
    assert {name for name in names if not name.endswith("_created")} == set(METRICS)


@pytest.mark.parametrize("expression", [*(rule["expr"] for rule in alerts()), *panels()])
def test_expressions_use_only_existing_metrics_and_labels(expression: str) -> None:
    named = set(re.findall(r"\bripieno_\w+", expression))
    assert named
    assert named <= set(METRICS)
    for labels in re.findall(r"\bby \((\w+)\)", expression):
        assert all(labels in METRICS[name] for name in named)


def promtool(*words: str | Path) -> None:
    if (found := shutil.which("promtool")) is None:
        pytest.skip("needs promtool, which is in Debian's package `prometheus`")
    done = subprocess.run([found, *words], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_promtool_accepts_alerts_and_panels(tmp_path: Path) -> None:
    rules = [{"record": f"panel:{number}", "expr": expression} for number, expression in enumerate(panels())]
    (tmp_path / "panels.yaml").write_text(yaml.safe_dump({"groups": [{"name": "panels", "rules": rules}]}))
    promtool("check", "rules", ALERTS, tmp_path / "panels.yaml")


@pytest.mark.parametrize(
    ("alert", "metric", "pods", "fires"),
    [
        ("RipienoHasNoController", "ripieno_leads", "1 0", False),
        ("RipienoHasNoController", "ripieno_leads", "0 0", True),
        ("RipienoHasNoCluster", "ripieno_capacity", "8", False),
        ("RipienoHasNoCluster", "ripieno_capacity", "0", True),
    ],
)
def test_critical_alerts_fire_within_minutes(tmp_path: Path, alert: str, metric: str, pods: str, fires: bool) -> None:
    (rule,) = (rule for rule in alerts() if rule["alert"] == alert)
    expected = {"exp_labels": rule["labels"], "exp_annotations": rule["annotations"]}
    case = {"eval_time": "5m", "alertname": alert, "exp_alerts": [expected] if fires else []}
    series = [{"series": f'{metric}{{pod="{pod}"}}', "values": f"{value}x10"} for pod, value in enumerate(pods.split())]
    test = {"interval": "1m", "input_series": series, "alert_rule_test": [case]}
    (tmp_path / "test.yaml").write_text(yaml.safe_dump({"rule_files": [str(ALERTS)], "tests": [test]}))
    promtool("test", "rules", tmp_path / "test.yaml")


@pytest.mark.parametrize(
    ("alert", "metric", "quiet", "firing"),
    [
        ("RipienoSchedulingFails", "ripieno_scheduling_errors_total", "50x40", "0+2x40"),
        ("RipienoDatabaseFails", "ripieno_database_errors_total", "50x40", "0+1x40"),
        ("RipienoEnginesDie", "ripieno_engine_deaths_total", "50x40", "0+1x40"),
        ("RipienoRunWaitsLong", "ripieno_oldest_wait_seconds", "0+60x40", "21600+60x40"),
        ("RipienoNodeIsCordoned", 'ripieno_node_state{state="cordoned"}', "1x15 stale", "1x40"),
        ("RipienoMlflowFallsBehind", "ripieno_run_unrecorded_seconds", "30x40", "0+60x40"),
    ],
)
def test_other_alerts_fire_only_for_a_lasting_problem(
    tmp_path: Path, alert: str, metric: str, quiet: str, firing: str
) -> None:
    (rule,) = (rule for rule in alerts() if rule["alert"] == alert)
    fired = {"exp_labels": rule["labels"], "exp_annotations": rule["annotations"]}
    tests = [
        {
            "interval": "1m",
            "input_series": [{"series": metric, "values": values}],
            "alert_rule_test": [{"eval_time": "30m", "alertname": alert, "exp_alerts": expected}],
        }
        for values, expected in ((quiet, []), (firing, [fired]))
    ]
    (tmp_path / "test.yaml").write_text(yaml.safe_dump({"rule_files": [str(ALERTS)], "tests": tests}))
    promtool("test", "rules", tmp_path / "test.yaml")


def test_every_panel_has_one_series_with_a_value_for_two_controllers(tmp_path: Path) -> None:
    series = []
    for name, labels in METRICS.items():
        for pod in "ab":
            for value in ("1", "+Inf") if labels == ["le"] else ("x",):
                pairs = [f'pod="{pod}"', *(f'{label}="{value}"' for label in labels)]
                series.append({"series": f"{name}{{{','.join(pairs)}}}", "values": "1+1x70"})
    one = [{"labels": "{}", "value": 1}]
    cases = [{"expr": f"count(({query}) > 0)", "eval_time": "65m", "exp_samples": one} for query in panels()]
    test = {"interval": "1m", "input_series": series, "promql_expr_test": cases}
    (tmp_path / "test.yaml").write_text(yaml.safe_dump({"tests": [test]}))
    promtool("test", "rules", tmp_path / "test.yaml")
