"""PyTorch's interface of a process group, for the script and its libraries."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import wraps
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch import Tensor

from ripieno._shared.private_names import get_private
from ripieno.orchestrator.errors import LoopError
from ripieno.orchestrator.scripts.collective_calls import declare_outputs
from ripieno.orchestrator.scripts.ranks.rank_connections import Rank
from ripieno.orchestrator.scripts.ranks.tensor_collectives import REDUCTIONS, TensorCollectives
from ripieno.orchestrator.scripts.script_lines import describe_caller, find_library

BACKEND = "ripieno"
DEFAULT_NAME = "0"  # PyTorch's name for the default group, which a DeviceMesh asks for


def _collective(method: Callable[..., Sequence[Tensor]]) -> Any:
    """Run a method that returns its outputs under its group's timeout, and return completed work instead."""

    @wraps(method)
    def call(group: ScriptGroup, *args: Any, **kwargs: Any) -> Any:
        future: torch.futures.Future[Sequence[Tensor]] = torch.futures.Future()
        with group.member.state.use_timeout(group.timeout_s), declare_outputs(args[:1]):
            future.set_result(method(group, *args, **kwargs))
        return get_private(torch, "_C._distributed_c10d._create_work_from_future")(future)

    return call


class ScriptGroup(dist.ProcessGroup):
    """A group of all ranks, whose rank and size never change. All such groups share one sequence of collectives.

    Attributes:
        timeout_s: The longest wait in a collective. None: that of the rank.
    """

    def __init__(
        self, member: Rank, tensors: TensorCollectives, name: str = DEFAULT_NAME, timeout_s: float | None = None
    ) -> None:
        super().__init__(member.state.rank, member.state.world_size)
        self.member = member
        self.timeout_s = timeout_s
        self._tensors = tensors
        self._name = name

    def getBackendName(self) -> str:  # noqa: N802
        return BACKEND

    def getGroupName(self) -> str:  # noqa: N802
        return self._name

    @property
    def _device_types(self) -> list[torch.device]:
        """The CPU, which `monitored_barrier` requires from PyTorch 2.14 on.

        The list is empty during `init_process_group`. PyTorch 2.16 attaches a flight recorder to a new group that has a
        device, and that fails without a registered backend.
        """
        return [torch.device("cpu")] if dist.is_initialized() else []

    def shutdown(self) -> None:
        if self._name == DEFAULT_NAME:
            self.member.leave()

    def new_group(self, ranks: Sequence[int], *, timeout: timedelta, group_name: str, **_: Any) -> ScriptGroup:
        """Answer `torch.distributed.new_group`, whichever backend it asks for."""
        self.require_all(ranks)
        return ScriptGroup(self.member, self._tensors, group_name, timeout.total_seconds())

    def require_all(self, ranks: Sequence[int]) -> None:
        if list(ranks) != list(range(self.size())):
            refuse(f"new_group for the ranks {list(ranks)}", "Use a group of all ranks")

    def monitored_barrier(self, timeout: timedelta | None = None, wait_all_ranks: bool = False) -> None:
        with self.member.state.use_timeout(timeout.total_seconds() if timeout else self.timeout_s):
            self.member.collectives.gather("monitored_barrier", b"")

    @_collective
    def barrier(self, *_: Any, **__: Any) -> Sequence[Tensor]:
        self.member.collectives.gather("barrier", b"")
        return []

    @_collective
    def broadcast(self, tensors: Any, opts: Any) -> Sequence[Tensor]:
        return _fill(tensors, [self._tensors.broadcast("broadcast", tensors[0], opts.rootRank)])

    @_collective
    def scatter(self, outputs: Any, inputs: Any, opts: Any) -> Sequence[Tensor]:
        parts = inputs[0] if inputs else outputs * self.size()
        self._require_one_per_rank("scatter", parts)
        table = torch.stack([part.detach().cpu() for part in parts])
        return _fill(outputs, [self._tensors.broadcast("scatter", table, opts.rootRank)[self.rank()]])

    @_collective
    def allreduce(self, tensors: Any, opts: Any = None) -> Sequence[Tensor]:
        return _fill(tensors, [self._tensors.reduce("all_reduce", tensor, _name_operation(opts)) for tensor in tensors])

    @_collective
    def allgather(self, outputs: Any, inputs: Any, opts: Any = None) -> Sequence[Tensor]:
        return _fill(outputs[0] if outputs else [], self._tensors.gather("all_gather", inputs[0]))

    @_collective
    def all_gather_single_coalesced(self, outputs: Any, inputs: Any, opts: Any = None) -> Sequence[Tensor]:
        return _fill(outputs, [torch.stack(self._tensors.gather("all_gather", tensor)) for tensor in inputs])

    def all_gather_single(self, output: Tensor, tensor: Tensor, opts: Any = None) -> Any:
        return self.all_gather_single_coalesced([output], [tensor], opts)

    def gather_single(self, output: Tensor, tensor: Tensor, opts: Any = None) -> Any:
        is_root = self.rank() == (opts.rootRank if opts else 0)
        return self.all_gather_single_coalesced([output] if is_root else [], [tensor], opts)

    @_collective
    def reduce_scatter(self, outputs: Any, inputs: Any, opts: Any = None) -> Sequence[Tensor]:
        self._require_one_per_rank("reduce_scatter", *inputs)
        return _fill(outputs, [self._tensors.reduce_scatter(parts, _name_operation(opts)) for parts in inputs])

    def reduce_scatter_single_coalesced(self, outputs: Any, inputs: Any, opts: Any = None) -> Any:
        return self.reduce_scatter(outputs, [self._split(tensor.flatten(), ()) for tensor in inputs], opts)

    def reduce_scatter_single(self, output: Tensor, tensor: Tensor, opts: Any = None) -> Any:
        return self.reduce_scatter_single_coalesced([output], [tensor], opts)

    @_collective
    def alltoall(self, outputs: Any, inputs: Any, opts: Any = None) -> Sequence[Tensor]:
        self._require_one_per_rank("all_to_all", outputs, inputs)
        return _fill(outputs, self._tensors.swap(inputs, outputs))

    @_collective
    def all_to_all_single(
        self, output: Tensor, tensor: Tensor, output_sizes: Any, input_sizes: Any, opts: Any = None
    ) -> Sequence[Tensor]:
        self.alltoall(self._split(output, output_sizes), self._split(tensor, input_sizes))
        return [output]

    def send(self, *_: Any, **__: Any) -> NoReturn:
        refuse("send or recv", "Use all_reduce, all_gather or broadcast")

    def _split(self, tensor: Tensor, sizes: Sequence[int]) -> Sequence[Tensor]:
        return tensor.detach().split_with_sizes(sizes or [len(tensor) // self.size()] * self.size())

    def _require_one_per_rank(self, name: str, *lists: Sequence[Tensor]) -> None:
        for parts in lists:
            if len(parts) != self.size():
                raise LoopError(f"{name} got {len(parts)} tensors, but needs one for each of {self.size()} ranks.")


ALIASES = {
    "reduce": "allreduce",
    "allreduce_coalesced": "allreduce",
    "gather": "allgather",
    "recv": "send",
    "recv_anysource": "send",
    # the names in PyTorch 2.9
    "_allgather_base": "all_gather_single",
    "allgather_into_tensor_coalesced": "all_gather_single_coalesced",
    "_reduce_scatter_base": "reduce_scatter_single",
    "reduce_scatter_tensor_coalesced": "reduce_scatter_single_coalesced",
    "alltoall_base": "all_to_all_single",
}
for _alias, _method in ALIASES.items():
    setattr(ScriptGroup, _alias, getattr(ScriptGroup, _method))


def refuse(feature: str, fix: str) -> NoReturn:
    """Raise LoopError. `fix` is for the script's own calls; users cannot apply it to a library's."""
    if library := find_library():
        fix = f"Turn off that feature of {library}, or train without backup workers"
    raise LoopError(f"{describe_caller()} uses {feature}, which is not supported with backup workers. {fix}.")


def _name_operation(opts: Any) -> str:
    name: str = opts.reduceOp.op.name if opts else "SUM"
    if name not in REDUCTIONS:
        refuse(f"ReduceOp.{name}", "Use ReduceOp.SUM")
    return name


def _fill(outputs: Sequence[Tensor], values: Sequence[Tensor]) -> Sequence[Tensor]:
    for output, value in zip(outputs, values, strict=False):
        output.detach().copy_(value.detach().view(output.shape))
    return outputs
