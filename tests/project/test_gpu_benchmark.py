"""`make gpu`: its verdicts, its table, and a whole call at the tiny size on the simulated GPU."""

import json
import os
import subprocess
import sys

import pytest

from benchmarks.checks import judge, load_stored_reports
from benchmarks.code_hash import ROOT
from benchmarks.gpu.results import FAILED, MEASURED, NOT_RUN, PASSED, TOO_LARGE
from benchmarks.limits import GPU_TIMES, LIMITS
from docs import benchmark_tables


@pytest.mark.parametrize(
    ("result", "fails"), [(PASSED, False), (MEASURED, False), (TOO_LARGE, False), (FAILED, True), (NOT_RUN, True)]
)
def test_only_a_case_that_failed_or_was_not_run_fails_the_call(result, fails):
    rows = [{"case": "step-mlp", "result": MEASURED, "time ratio": 9.0}, {"case": "train", "result": result}]
    assert any(verdict.fails for verdict in judge(LIMITS, [{"benchmark": "gpu", "rows": rows}])) == fails


def test_every_timed_case_has_a_goal():
    from benchmarks.gpu.workloads import ADAPTER, ROUNDS, STEPS

    assert sorted(case for _, cases, _ in GPU_TIMES for case in cases) == sorted([*STEPS, *ROUNDS, *ADAPTER])


@pytest.mark.parametrize(("device", "size"), [("cuda", "full"), ("cuda", "tiny"), ("standin", "full")])
def test_the_table_names_its_gpu_and_refuses_other_figures(tmp_path, monkeypatch, device, size):
    figures = dict.fromkeys(("ms", "plain, ms", "time ratio", "MB", "plain, MB", "memory ratio"), 1.25)
    report = {
        **load_stored_reports()[0],
        "machine": {"cores": 8, "cpu": "Some CPU", "gpu": "Some GPU"},
        "settings": {"device": device, "size": size, "torch": "2.16.0"},
        "rows": [{"part": "steps", "case": "step-mlp", "result": MEASURED, **figures, "note": ""}],
    }
    (tmp_path / "gpu_steps.json").write_text(json.dumps(report))
    monkeypatch.setattr(benchmark_tables, "RESULTS", tmp_path)
    if (device, size) == ("cuda", "full"):
        assert all(text in benchmark_tables.TABLES["gpu"]() for text in ("Some GPU", "2.16.0", "1.25"))
    else:
        with pytest.raises(ValueError, match="gpu_steps"):
            benchmark_tables.TABLES["gpu"]()


@pytest.mark.slow
@pytest.mark.alone
@pytest.mark.timeout(1300)
def test_make_gpu_passes_on_the_simulated_gpu(tmp_path):
    from benchmarks.gpu.measure import PARTS
    from tests.support.standin import make_environment

    options = ["--quick", "--json", str(tmp_path / "report"), "--logs", str(tmp_path)]
    environment = os.environ | make_environment(gpus=1)
    done = subprocess.run([sys.executable, "-m", "benchmarks", "gpu", *options], cwd=ROOT, env=environment, check=False)
    report = json.loads((tmp_path / "report").read_bytes())
    assert [row for row in report["rows"] if row["result"] not in (PASSED, MEASURED)] == []
    assert done.returncode == 0
    assert len(report["rows"]) == sum(len(cases) for cases, _ in PARTS.values())
    assert all(row["time ratio"] > 0 for row in report["rows"] if row["result"] == MEASURED)
    assert {verdict.result for verdict in judge({"goal": LIMITS["goal"]}, [report])} == {"not measured"}
