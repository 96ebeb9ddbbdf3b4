"""`step.log` lets a rank go on without the others, and its means stay readable."""

import pytest

from tests.support.own_loops.written import run_script

pytestmark = pytest.mark.integration

SCRIPT = """
    import time
    from pathlib import Path
    import torch, torch.distributed as dist
    from torch.utils.data import DataLoader, DistributedSampler
    from ripieno.distributed import balance
    from tests.support.own_loops.written import count_step, report

    dist.init_process_group("gloo")
    rank = dist.get_rank()
    rows = torch.arange(12.0)[:, None]
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
    steps = []
    for step in balance(DataLoader(rows, sampler=DistributedSampler(rows, shuffle=False)), model):
        for batch in step:
            step.log(row=batch.mean())
            model(batch).sum().backward()
            while rank == {slow} and not Path(f"updated-{{step.index}}").exists():
                time.sleep(0.01)
        Path(f"updated-{{step.index}}").touch()
        steps.append(step)
        count_step()
    dist.destroy_process_group()
    means = [step.metrics["row"] for step in steps]
    assert means == [0.5, 2.5, 4.5, 6.5, 8.5, 10.5], means
    report()
"""


@pytest.mark.parametrize("slow", [0, 1])
def test_a_rank_ends_its_step_before_another_and_reads_all_means_after_the_loop(tmp_path, slow):
    assert run_script(tmp_path, SCRIPT.format(slow=slow), ranks=2, saves=False).steps == 6
