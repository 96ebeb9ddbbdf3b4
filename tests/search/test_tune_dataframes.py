"""Converting Tune's trials together gives each the data frame that it would get alone."""

import pandas as pd

from ripieno.orchestrator.search.tune.result_dataframes import build_dataframes

TRIALS = [[], [{"a": 1}], [{"a": 0.5}], [{"a": None}], [{"a": 2}, {"a": 3}], [{"a": 1}, {"b": "x"}], [{"a": [1]}]] * 40


def test_each_trial_keeps_its_columns_types_and_values():
    frames = build_dataframes(TRIALS)
    for frame, rows in zip(frames, TRIALS, strict=True):
        pd.testing.assert_frame_equal(frame, pd.DataFrame(rows))
    frames[1]["a"] += 1
    assert frames[8]["a"].tolist() == [1]
