"""Under NCCL, a hung rank is identified by having no pending collective, since all stacks show user code."""

import os

import pytest

from ripieno.orchestrator.workers import local_rank_supervision
from ripieno.orchestrator.workers.local_rank_supervision import PENDING, RankProcess, find_hung_rank


@pytest.mark.parametrize("hung", [0, 2, None])
def test_the_rank_without_a_pending_collective_is_named(hung, tmp_path, monkeypatch):
    monkeypatch.setattr(local_rank_supervision, "DUMP_SIGNAL", 0)  # the dumps are already there
    monkeypatch.setattr(local_rank_supervision, "DUMP_WAIT_S", 0.0)
    processes = [RankProcess(os.getpid(), tmp_path / str(rank)) for rank in range(3)]
    for rank, process in enumerate(processes):
        stack = 'Stack (most recent call first):\n  File "task.py", line 7 in loss\n'
        process.stacks.write_text(f"{stack}{PENDING}\n{stack}{'' if rank == hung else PENDING}\n")
    found = find_hung_rank(processes)
    assert (found[0] if found else None) == hung
