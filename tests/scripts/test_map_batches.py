"""`BackupWorkers.map_batches` in a single process. tests/scripts/differential runs it with absent ranks."""

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler

from ripieno.distributed import BackupWorkers
from ripieno.errors import LoopError

ROWS = torch.arange(5.0).view(5, 1)


def test_the_results_are_those_of_all_rows_in_order():
    model = BackupWorkers(torch.nn.Linear(1, 1))
    results = model.map_batches(model, DataLoader(ROWS, 2))
    torch.testing.assert_close(torch.cat(results), model.module(ROWS))


@pytest.mark.parametrize(
    ("loader", "named"),
    [([ROWS], "list"), (DataLoader(ROWS, sampler=DistributedSampler(ROWS, 2, 0)), "DistributedSampler")],
)
def test_a_loader_that_cannot_be_divided_is_refused(loader, named):
    with pytest.raises(LoopError, match=named):
        BackupWorkers(torch.nn.Linear(1, 1)).map_batches(len, loader)
