"""A backend of `torch.distributed` whose collectives outlast the loss of a rank."""

from __future__ import annotations

import atexit
import os
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial, partialmethod, reduce
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch import Tensor

from ripieno.orchestrator.errors import LoopError
from ripieno.orchestrator.external_programs.environment import ENGINE_FILE
from ripieno.orchestrator.own_loop.ranks import ray_train
from ripieno.orchestrator.own_loop.ranks.engine_link import EngineLink, claim_engine
from ripieno.orchestrator.own_loop.ranks.rank_connections import Rank
from ripieno.orchestrator.own_loop.ranks.rank_state import RankState, format_ranks
from ripieno.trainers.gradient_exchange.process_group import TIMEOUT, Group

BACKEND = "ripieno"
NO_GROUPS = "new_group is not supported with backup workers, since ranks come and go. Use the default group."
REDUCTIONS: dict[str, Callable[[Tensor, Tensor], Tensor]] = {
    "SUM": torch.add,
    "AVG": torch.add,
    "PRODUCT": torch.mul,
    "MIN": torch.minimum,
    "MAX": torch.maximum,
    "BAND": torch.bitwise_and,
    "BOR": torch.bitwise_or,
    "BXOR": torch.bitwise_xor,
}
GLOO_DTYPES = {
    torch.float16,
    torch.bfloat16,
    torch.float32,
    torch.float64,
    torch.int8,
    torch.uint8,
    torch.int32,
    torch.int64,
}
GATHER_BYTES = 1 << 16
"""An all-reduce whose tensors together are no larger gathers them, which takes fewer hops than gloo's ring."""


def init_process_group(*, timeout: timedelta = TIMEOUT) -> None:
    """Create the default process group, in place of `torch.distributed.init_process_group`.

    It reads torchrun's variables; without them, the group has only this process. Further calls do nothing. In a
    worker of Ray Train, it replaces the group that Ray has created.

    Args:
        timeout: The longest wait for other ranks, in a step or a collective.

    Raises:
        LoopError: The script has already created another default group.
    """
    is_foreign = dist.is_initialized() and not isinstance(dist.group.WORLD, _DefaultGroup) and dist.get_world_size() > 1
    replaces_ray_train = is_foreign and ray_train.is_train_worker()
    if replaces_ray_train and "MASTER_PORT" not in os.environ:
        raise LoopError('backup workers need TorchConfig(init_method="env"), which is the default of Ray Train.')
    if dist.is_initialized() and not replaces_ray_train:
        if is_foreign:
            raise LoopError(
                f"the default process group uses {dist.get_backend()}, which cannot replace a lost rank. Call "
                "ripieno.distributed.init_process_group() in place of PyTorch's, before any library creates the group."
            )
        return
    state = RankState(int(os.environ.get("RANK", 0)), int(os.environ.get("WORLD_SIZE", 1)), timeout.total_seconds())
    rank = Rank(state)
    atexit.register(rank.leave)
    if replaces_ray_train:
        rank.connect_without_engine()  # at Ray Train's store, which would end with its group
        rank.collectives.gather("init_process_group", b"")  # no rank uses that group any more
        dist.destroy_process_group()
        ray_train.compare_steps_at_barriers(rank)
    elif state.world_size > 1 and ENGINE_FILE in os.environ and claim_engine(state.rank):
        os.environ.setdefault("MASTER_ADDR", os.environ["PET_MASTER_ADDR"])  # libraries check that it is set
        EngineLink(rank)
    elif state.world_size > 1:
        rank.connect_without_engine()

    def create(*_: object) -> _DefaultGroup:
        if dist.is_initialized():
            raise LoopError(NO_GROUPS)
        return _DefaultGroup(rank)

    dist.Backend.register_backend(BACKEND, create, devices=["cpu", "cuda"])
    dist.init_process_group(BACKEND, store=_STORE, rank=state.rank, world_size=state.world_size)


def connect_rank() -> Rank | None:
    """Return this process's `Rank`, or None if it trains alone. Raises as `init_process_group`."""
    if (dist.get_world_size() if dist.is_initialized() else int(os.environ.get("WORLD_SIZE", 1))) == 1:
        return None
    init_process_group()
    assert isinstance(dist.group.WORLD, _DefaultGroup)
    return dist.group.WORLD.member


def encode_tensor(tensor: Tensor) -> bytes:
    return _copy_to_host(tensor).view(-1).view(torch.uint8).numpy().tobytes()


def decode_tensor(data: bytes, like: Tensor) -> Tensor:
    return torch.frombuffer(bytearray(data), dtype=like.dtype).view(like.shape) if data else like.detach().cpu()


class _NoStore(dist.Store):
    """Makes the rendezvous of another backend's group fail instead of hang."""

    def _refuse(self, *_: Any, **__: Any) -> NoReturn:
        raise LoopError(NO_GROUPS)

    set = get = add = wait = clone = _refuse


_STORE = _NoStore()


class _DefaultGroup(dist.ProcessGroup):
    """The rank and world size never change. An absent rank is taken to have sent the same as a present one."""

    def __init__(self, member: Rank) -> None:
        super().__init__(member.state.rank, member.state.world_size)  # type: ignore[call-arg]
        self.member = member

    def getBackendName(self) -> str:  # noqa: N802
        return BACKEND

    def getGroupName(self) -> str:  # noqa: N802
        return "0"  # PyTorch's name for the default group, which a DeviceMesh asks for

    def shutdown(self) -> None:
        self.member.leave()

    def barrier(self, *_: Any, **__: Any) -> dist.Work:
        self.member.collectives.gather("barrier", b"")
        return _complete([], [])

    def broadcast(self, tensors: Any, opts: Any) -> dist.Work:  # type: ignore[override]
        tensor = tensors[0]
        source = opts.rootRank
        is_source = source == self.rank()
        # Copied here, because only this thread's stream follows the kernels that write the tensor.
        sent = _copy_to_host(tensor) if is_source else None

        def receive(group: Group, ranks: Sequence[int]) -> Tensor | None:
            if source not in ranks:
                return None
            buffer = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu") if sent is None else sent
            return group.broadcast_tensor(buffer, ranks.index(source))

        if not tensor.numel():
            return _complete(tensors, [])
        data = self.member.collectives.compute(f"{_describe('broadcast', tensor)} from rank {source}", receive)
        if data is None and not is_source:
            raise LoopError(f"the source of a broadcast, rank {source}, is absent. Use all_gather instead.")
        if data is None:
            return _complete(tensors, [])
        if is_source and self.member.state.is_joining and encode_tensor(tensor) != encode_tensor(data):
            self.member.state.warn(
                f"rank {self.rank()} broadcasts another value than the process that it replaces. A tensor gets the "
                "earlier value; to restore an object, keep it in a dict that you pass to BackupWorkers"
            )
        return _complete(tensors, [data.view(tensor.dtype)])

    def allreduce(self, tensors: Any, opts: Any = None) -> dist.Work:  # type: ignore[override]
        if (name := opts.reduceOp.op.name if opts else "SUM") not in REDUCTIONS:
            self._refuse(f"ReduceOp.{name}")
        tensor = tensors[0]
        if tensor.nbytes * self.size() <= GATHER_BYTES or tensor.dtype not in GLOO_DTYPES:
            total = reduce(REDUCTIONS[name], self._gather("all_reduce", tensor))
        else:
            operation = partial(self._reduce, name, tensor.detach().cpu())
            data = self.member.collectives.compute(f"{_describe('all_reduce', tensor)} by {name}", operation)
            total = (
                reduce(REDUCTIONS[name], [tensor.detach()] * self.size()) if data is None else data.view(tensor.dtype)
            )
        return _complete(tensors, [total / self.size() if name == "AVG" else total])

    def allgather(self, outputs: Any, inputs: Any, opts: Any = None) -> dist.Work:
        return _complete(outputs[0] if outputs else [], self._gather("all_gather", inputs[0]))

    def all_gather_single(self, output: Tensor, tensor: Tensor, opts: Any = None) -> dist.Work:
        return _complete([output], [torch.stack(self._gather("all_gather", tensor))])

    def _refuse(self, name: str, *_: Any, **__: Any) -> NoReturn:
        raise LoopError(f"{name} is not supported with backup workers. Use all_reduce, all_gather or broadcast.")

    def _gather(self, name: str, tensor: Tensor) -> list[Tensor]:
        messages = self.member.collectives.gather(_describe(name, tensor), encode_tensor(tensor))
        return [decode_tensor(messages[rank], tensor) for rank in self._choose_sources(name, sorted(messages))]

    def _reduce(self, name: str, tensor: Tensor, group: Group, ranks: Sequence[int]) -> Tensor:
        copies = self._choose_sources("all_reduce", sorted(ranks)).count(self.rank())
        own = reduce(REDUCTIONS[name], [_copy_to_host(tensor)] * copies)
        return group.reduce_tensor(own, getattr(dist.ReduceOp, "SUM" if name == "AVG" else name))

    def _choose_sources(self, name: str, present: Sequence[int]) -> list[int]:
        """Return for each rank the present one whose value counts for it."""
        state = self.member.state
        if (absent := set(range(self.size())) - set(present)) and state.rank == present[0] and not state.is_joining:
            state.warn(
                f"{name} repeats other ranks' values for the absent {format_ranks(absent)}, so a metric over "
                "sharded data covers only part of it"
            )
        return [present[rank % len(present)] if rank in absent else rank for rank in range(self.size())]


for _name, _same in {"reduce": "allreduce", "gather": "allgather", "_allgather_base": "all_gather_single"}.items():
    setattr(_DefaultGroup, _name, getattr(_DefaultGroup, _same))
for _name in ("send", "recv", "scatter", "alltoall", "all_to_all_single", "reduce_scatter", "reduce_scatter_single"):
    setattr(_DefaultGroup, _name, partialmethod(_DefaultGroup._refuse, _name))


def _copy_to_host(tensor: Tensor) -> Tensor:
    return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu").copy_(tensor.detach())


def _describe(name: str, tensor: Tensor) -> str:
    return f"{name} of {tensor.dtype} {list(tensor.shape)}"


def _complete(outputs: Sequence[Tensor], values: Sequence[Tensor]) -> dist.Work:
    for output, value in zip(outputs, values, strict=False):
        output.detach().copy_(value.view(output.shape))
    future: torch.futures.Future[Sequence[Tensor]] = torch.futures.Future()
    future.set_result(outputs)
    return torch._C._distributed_c10d._create_work_from_future(future)  # type: ignore[attr-defined,no-any-return]
