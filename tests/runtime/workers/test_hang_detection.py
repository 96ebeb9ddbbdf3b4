"""Under NCCL, a hung rank is identified by having no pending collective, since all stacks show user code."""

import os

import pytest

from ripieno.cluster import stack_dumps
from ripieno.cluster.stack_dumps import (
    PENDING,
    RankProcess,
    StackSample,
    find_differing_rank,
    find_hung_rank,
    sample_stacks,
)


@pytest.mark.parametrize("hung", [0, 2, None])
def test_the_rank_without_a_pending_collective_is_named(hung, tmp_path, monkeypatch):
    monkeypatch.setattr(stack_dumps, "DUMP_WAIT_S", 0.0)
    processes = [RankProcess(os.getpid(), tmp_path / str(rank)) for rank in range(3)]
    for rank, process in enumerate(processes):
        stack = 'Stack (most recent call first):\n  File "task.py", line 7 in loss\n'
        process.stacks.write_text(f"{stack}{PENDING}\n{stack}{'' if rank == hung else PENDING}\n")
    found = find_hung_rank(sample_stacks(processes, 0))  # no signal: the dumps are already there
    assert (found[0] if found else None) == hung


@pytest.mark.parametrize(
    ("files", "differing"),
    [
        (["/a/loss.py", "/b/loss.py", "/c/data.py"], 2),
        (["distributed_c10d.py", "data.py"], 1),
        (["loss.py", ""], 1),
        (["loss.py", "data.py"], None),
        (["/a/data.py", "/a/data.py", "/b/data.py"], None),
    ],
)
def test_a_command_s_rank_is_named_only_if_it_stands_out(files, differing):
    assert find_differing_rank([StackSample(tuple(file.split())) for file in files]) == differing
