"""The present code keeps the bounds on the counted work of a Task's step."""

import json

import pytest

from benchmarks.checks import RESULTS, judge
from benchmarks.limits import ALL_REDUCES, REGRESSION_BOUNDS
from benchmarks.step_overhead.whole_steps import DDP, count_step

pytestmark = [pytest.mark.integration, pytest.mark.soak]


@pytest.mark.parametrize("system", ALL_REDUCES)
@pytest.mark.parametrize("model", ["MLP", "ResNet", "transformer"])
def test_a_step_keeps_its_bounds(tmp_path, model, system):
    stored = json.loads((RESULTS / "step_overhead_counts.json").read_bytes())
    rows = [row for row in stored["rows"] if (row["model"], row["system"]) == (model, DDP)]
    rows.append(count_step(tmp_path, model, system))
    verdicts = judge({"regression bound": REGRESSION_BOUNDS}, [{**stored, "rows": rows}])
    measured = [verdict for verdict in verdicts if verdict.value is not None]
    assert measured
    assert not [str(verdict) for verdict in measured if verdict.fails]
