"""One real rank of a large job, against a real store. Changed copies of its messages stand for the other ranks.

The rank arrives last at every node of the tree, so it does all the merging on its way to the root.
"""

from __future__ import annotations

import pickle
import time
from collections.abc import Callable
from hashlib import blake2b
from importlib import import_module
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

from ripieno.distributed import balance, check_rebatch
from ripieno.orchestrator.scripts.balancing import rank_exchange
from ripieno.orchestrator.scripts.balancing.loop_options import Options
from ripieno.orchestrator.scripts.balancing.message_tree import MessageTree, encode_record
from ripieno.orchestrator.scripts.balancing.step_division import Batch, describe_batch

ACCUMULATE = 8
BATCH_SIZE = 16
STEPS = 30
SAMPLES = 100_000


class Emulation:
    """Counts the CPU time that stands for other ranks, and the bytes that this one gets or hosts."""

    def __init__(self, options: Options) -> None:
        self.others_s = 0.0
        self.received_bytes = 0
        self._options = options

    def create_tree(self, *arguments: Any) -> MessageTree:
        emulation = self

        class Tree(MessageTree):
            def _connect(self, size: int) -> str:
                return ""

            def post(self, number: int, message: Any, merge: Callable[[list[Any]], Any]) -> None:
                emulation.post_for_others(self, number, message, merge)
                super().post(number, message, merge)

        return Tree(*arguments)

    def post_for_others(self, tree: MessageTree, number: int, message: Any, merge: Callable[[list[Any]], Any]) -> None:
        start_s = time.thread_time()
        for level, node in enumerate(tree.nodes):
            messages = [self._vary(message, child) for child in range(len(node.senders))]
            records = b"".join(encode_record(*record) for record in list(enumerate(messages))[1:])
            tree.open_store(level).append(f"{number}/records", records)
            tree.open_store(level).add(f"{number}/count", len(messages) - 1)
            message = merge(messages)
            self.received_bytes += len(records) + len(pickle.dumps(message))
        self.others_s += time.thread_time() - start_s

    def _vary(self, value: Any, child: int) -> Any:
        if isinstance(value, Batch):
            return describe_batch([index + child for index in value.indices], self._options, child, value.row)
        if isinstance(value, bytes):  # the digest of a rank's first batch; with equal ones, nothing would be planned
            return blake2b(value + bytes([child]), digest_size=len(value)).digest()
        if type(value) in (list, tuple):
            return type(value)(self._vary(item, child) for item in value)
        return value


def measure_rank(ranks: int, seed: int, *, rebatch: bool) -> dict[str, Any]:
    """Return the median step's CPU time in all threads, without that of a plain loop, and its bytes."""
    import_module("torch.testing._internal.distributed.fake_pg")
    lengths = np.random.default_rng(seed).integers(10, 2000, SAMPLES).tolist()
    emulation = Emulation(Options(ACCUMULATE, lengths, rebatch=rebatch))
    model = torch.nn.Linear(1, 1)

    def collate(sizes: list[int]) -> torch.Tensor:
        return torch.empty(len(sizes), max(sizes), device="meta")

    own = range(0, SAMPLES, 16)[: STEPS * ACCUMULATE * BATCH_SIZE]
    dataset: Any = lengths
    loader = DataLoader[int](dataset, BATCH_SIZE, sampler=own, collate_fn=collate)
    check_rebatch(loader, model, lambda module, _: module(torch.ones(1)), cost=lengths)
    model(torch.ones(1)).backward()
    start_s = time.process_time()
    sampled = []
    for batch in loader:
        sampled.append(batch.shape)
        model(torch.ones(1)).backward()
    plain_s = (time.process_time() - start_s) / STEPS
    dist.init_process_group("fake", store=dist.TCPStore("127.0.0.1", 0, is_master=True), rank=0, world_size=ranks)
    marks = []
    planned = []
    with (
        patch.object(rank_exchange, "MessageTree", emulation.create_tree),
        patch.object(rank_exchange, "open_start_store", lambda store, *_: store),
    ):
        for step in balance(loader, model, accumulate=ACCUMULATE, cost=lengths, rebatch=rebatch):
            marks.append((time.process_time() - emulation.others_s, emulation.received_bytes))
            for batch in step:
                planned.append(batch.shape)
                (model(torch.ones(1)) * step.weight).backward()
    dist.destroy_process_group()
    if planned == sampled:
        raise RuntimeError(f"no work was moved among {ranks} emulated ranks, so the time would leave out the planning")
    cpu_s, size_bytes = np.median(np.diff(marks, axis=0), axis=0).tolist()
    level = "rebatch" if rebatch else "whole batches"
    return {"ranks": ranks, "level": level, "CPU, ms": (cpu_s - plain_s) * 1000, "received, MB": size_bytes / 1e6}
