"""A restart notices another split, but not what reading or another node changes."""

from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest

from ripieno.orchestrator.scripts.checkpointing.sample_description import describe_samples, has_other_samples


class Samples:
    def __init__(self, rows):
        self.rows = rows

    def __len__(self):
        return 4


def differ(first, second):
    return has_other_samples(*(describe_samples(SimpleNamespace(dataset=Samples(rows))) for rows in (first, second)))


@pytest.mark.parametrize("store", [list, np.array, pd.DataFrame, lambda rows: {"input_ids": [[row] for row in rows]}])
def test_another_split_is_noticed(store):
    assert differ(store([1, 2, 3, 4]), store([1, 2, 5, 4]))
    assert not differ(store([1, 2, 3, 4]), store([1, 2, 3, 4]))


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (None, np.ones(3)),
        ({"image": "a.png", "label": 1}, {"image": np.ones(3)}),
        ("/scratch/job-1/a.png", "/scratch/job-2/a.png"),
        (0.3, 0.3000001),
    ],
)
def test_the_same_samples_may_be_stored_differently(first, second):
    assert not differ([first] * 4, [second] * 4)
