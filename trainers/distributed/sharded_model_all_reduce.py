"""The collective exchange for FSDP and DeepSpeed workers: each rank exchanges and steps its own shard.

Rank i of every worker forms one group. Operations run on the ranks' main thread, between two micro-batches of a late
gradient, because two NCCL communicators used in different orders can deadlock.

Besides its shard of the replica, a rank holds two vectors of that size at a time: the backend's weights and gradients
during a pass, and the flat gradient and the mean after it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from datetime import timedelta
from functools import partial
from threading import Thread
from time import monotonic
from typing import Any
from zlib import crc32

import msgspec
import torch
import torch.distributed as dist
from torch.distributed import PrefixStore, TCPStore

from ripieno.trainers.distributed.distributed_model import Gang
from ripieno.trainers.distributed.multi_rank_operations import GANG_OPERATIONS, IN_PLACE
from ripieno.trainers.distributed.rank_local_parameters import LocalView, can_shard
from ripieno.trainers.distributed.train_and_eval_steps import parse_training
from ripieno.trainers.errors import ExchangeAborted, ShardMissing
from ripieno.trainers.gradient_exchange.backward_overlap import LocalGradient
from ripieno.trainers.gradient_exchange.gradient_averaging import MeanGradient, average
from ripieno.trainers.gradient_exchange.gradient_buckets import plan_buckets
from ripieno.trainers.gradient_exchange.process_group import Group
from ripieno.trainers.gradient_exchange.rendezvous import describe_machine, find_own_address
from ripieno.trainers.hooks.step_hooks import strip_memory
from ripieno.trainers.operations.all_reduce_replica import (
    SHARD,
    SUMMED,
    Replica,
    StepParams,
    dot,
    join_names,
    strip_frozen,
)
from ripieno.trainers.operations.operation_interface import Outputs
from ripieno.trainers.optimizing.functional_optimizer import Stepper
from ripieno.trainers.tensors.safetensors_encoding import Tensors, view_bytes
from ripieno.trainers.training.worker_context import Context, SingleItemCache, allocate_private
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS, select_frozen_overrides
from ripieno.trainers.weights.weight_checksums import CHECKSUM_BITS

POLL_S = 0.02

BUCKETS, SMALLEST_BUCKET = 16, 1 << 16
"""Buckets per shard, and their minimum elements. Those in flight take memory."""

CPU = torch.device("cpu")

Inputs = Mapping[str, Tensors]


class ShardedReplica:
    """This rank's shard of its worker's replica.

    Operations are collective and take the parameters of the work item of the same name.
    """

    def __init__(self, gang: Gang) -> None:
        self._gang, self._ranks = gang, gang.ranks
        self._replica: Replica | None = None
        self._frozen: Tensors = {}  # frozen weights of the previous replica, kept so that no peer sends them again
        self._group: Group | None = None
        self._mean: MeanGradient | None = None
        self._gradients: dict[int, LocalGradient] = {}  # by work id
        self._inner: dict[str, Tensors] = {}  # by reference, in host memory
        self._in_backend: tuple[str, LocalView] | None = None  # the one whose tensors are in the backend's optimizer
        self._device = self._ranks.device  # of the replica
        self._views, self._steppers = SingleItemCache[LocalView](), SingleItemCache[Stepper]()

    def run(self, kind: str, inputs: Inputs, params: Mapping[str, Any], context: Context) -> Outputs:
        """Run one operation.

        Raises:
            ExchangeAborted, Interrupted: Raised in all ranks, which remain usable.
            ShardMissing: These ranks were started after the replica was loaded.
        """
        operations: Mapping[str, Callable[[Inputs, Any, Context], Outputs]] = {
            "connect": self._connect,
            "export": self._export,
            "gradient": partial(self._compute, "gradient"),
            "join": self._join,
            "load": self._load,
            "local_steps": partial(self._compute, "local_steps"),
            "reduce": self._reduce,
            "step": self._step,
            "transfer": self._transfer,
            "verify": self._verify,
        }
        self._device = CPU if parse_training(params).offloads_optimizer else self._ranks.device
        return operations[kind](inputs, params, context)

    def save_inner_state(self) -> None:
        """Copy the inner optimizer's state out of the backend, before something else uses its optimizer."""
        if self._in_backend and (ref := self._in_backend[0]) in self._inner:
            self._inner[ref] = self._read_inner(ref)
        self._in_backend = None

    def _read_inner(self, ref: str) -> Tensors:
        if ref not in self._inner:
            raise ShardMissing("the optimizer state")
        if not self._in_backend or self._in_backend[0] != ref:
            return self._inner[ref]
        shards = self._in_backend[1].shards
        shards.write_optimizer_state(state := allocate_private(shards.describe_optimizer_state()))
        return {**state, **self._inner[ref]}

    def _view(self, params: Any, context: Context, weights: Tensors) -> LocalView:
        model = self._gang.model(params["model"], parse_training(params), context, weights)
        return self._views.get(model, lambda: LocalView(model, self._ranks))

    def _require_replica(self) -> Replica:
        if self._replica is None:
            raise ShardMissing("the weights")
        return self._replica

    def _join(self, inputs: Inputs, params: Any, context: Context) -> Outputs:
        weights = self._replica.weights if self._replica else {}
        model = self._gang.model(params["model"], parse_training(params), context, weights)
        sharded = can_shard(model, params["optimizer"], self._ranks)
        return {}, {**describe_machine(self._device), "sharded": float(sharded)}

    def _connect(self, inputs: Inputs, params: Any, context: Context) -> Outputs:
        if self._group is not None:
            self._group.close()
        self._group, self._mean = Group(self._device), None

        def connect(group: Group) -> None:
            host, port = params["store"]
            store = TCPStore(host, port, timeout=timedelta(seconds=params["timeout_s"]))
            address = params["address"] if self._ranks.is_on_first_host else find_own_address(host)
            group.connect(PrefixStore(f"rank-{self._ranks.rank}", store), params["rank"], params["size"], address)

        if params["size"] > 1:
            self._block_on(connect, params, context)
        return {}, {}

    def _load(self, inputs: Inputs, params: Any, context: Context) -> Outputs:
        self._replica, self._frozen = None, {}
        self._steppers.clear()  # it keeps the previous replica's state
        shards = [inputs[f"{SHARD}{number}"] for number in range(sum(name.startswith(SHARD) for name in inputs))]
        frozen = select_frozen_overrides(inputs.get("weights", {}))
        view = self._view(params, context, frozen)
        tensors = view.scatter(shards or [strip_frozen(join_names(inputs))], self._device)
        tensors |= join_names({"weights": frozen})
        self._replica, self._gradients = Replica.from_tensors(tensors), {}
        return {}, {}

    def _transfer(self, inputs: Inputs, params: Any, context: Context) -> Outputs:
        if "to" in params:
            self._block_on(partial(self._require_replica().send, rank=params["to"]), params, context)
        else:
            self._frozen = self._replica.frozen if self._replica else self._frozen
            self._replica, self._gradients = None, {}
            self._steppers.clear()
            receive = partial(Replica.receive, rank=params["from"], frozen=self._frozen)
            self._replica = self._block_on(receive, params, context)
        return {}, {}

    def _compute(self, kind: str, inputs: Inputs, params: Any, context: Context) -> Outputs:
        """Run the ordinary operation on local vectors, and keep its outputs."""
        weights, options = self._require_replica().weights, params["resident"]
        view, local = self._view(params, context, weights), {"weights": weights}
        if params.get("drops_gradients"):
            self._gradients = {}
        ref, in_place = options.get("inner"), IN_PLACE in options and "audit" not in params
        if in_place and ref in self._inner and self._in_backend == (ref, view):
            local["inner"] = self._inner.pop(ref)
        else:
            self.save_inner_state()
            if ref or "inner" in inputs:
                local["inner"] = self._read_inner(ref) if ref else view.scatter([inputs["inner"]], CPU)
            if in_place:
                view.model.engine.allocate_weights()
                view.shards.read_optimizer_state(strip_memory(local.get("inner", {})))
        params = {**params, IN_PLACE: True} if in_place else params
        gang = replace(self._gang, ranks=replace(self._ranks, local=True))
        with view.activate():
            outputs, metrics = GANG_OPERATIONS[kind](local, params, replace(context, room=self._allocate), gang)
        value = outputs["gradient"]
        if "audit" in params:
            checksum = torch.tensor(crc32(view_bytes(value[PARAMETERS])))
            return {}, {"audit": float(self._ranks.all_reduce_sum(checksum))}
        buffers = self._ranks.broadcast_object(
            {name: tensor.cpu() for name, tensor in value.items() if name != PARAMETERS}
        )
        buffers = {name: tensor.to(self._device) for name, tensor in buffers.items()}
        gradient = self._gradients[context.work_id] = LocalGradient(len(view.layout.pieces))
        gradient.finish_from(view.layout, {**buffers, PARAMETERS: value[PARAMETERS]})
        if "inner" in outputs:
            ref = f"{context.work_id}.resident_inner"
            self._inner[ref], self._in_backend = outputs["inner"], (ref, view) if in_place else None
            if in_place and not view.shards.has_uniform_state():  # a replay would read it back uniform
                self.save_inner_state()
            if self._in_backend is None:
                view.shards.optimizer.state.clear()
        return {}, metrics

    def _allocate(self, like: Tensors) -> Tensors:
        return {name: torch.empty(t.shape, dtype=t.dtype, device=self._device) for name, t in like.items()}

    def _reduce(self, inputs: Inputs, params: Any, context: Context) -> Outputs:
        weights, self._mean = self._require_replica().weights, None
        if any(work_id not in self._gradients for _, work_id in params["own"]):
            raise ShardMissing("the counted gradient")
        own = {position: self._gradients[work_id] for position, work_id in params["own"]}
        view, out = self._view(params, context, weights), None
        view.model.engine.free_weights()  # an interrupted pass has not
        if params.get("drops_gradients"):
            self._gradients, out = {}, next((gradient.flat for gradient in own.values()), None)
        layout, shares = view.layout, (params["weights"], params["samples"])
        sizes = tuple(piece.size for piece in layout.pieces)
        buckets = plan_buckets(sizes, max(layout.size // BUCKETS, SMALLEST_BUCKET))

        def reduce(group: Group) -> MeanGradient:
            mean = average(layout, weights, own, *shares, group, params["dtype"], out=out, buckets=buckets)
            group.confirm()
            return mean

        mean = self._mean = self._block_on(reduce, params, context)
        norm2, size = self._add_up([dot(mean.gradient, mean.gradient), mean.gradient.nbytes])
        return {}, {"mean_norm2": norm2, "gradient_bytes": size}

    def _step(self, inputs: Inputs, params: Any, context: Context) -> Outputs:
        replica, mean, request = self._require_replica(), self._mean, msgspec.convert(params, StepParams)
        if mean is None:
            raise ShardMissing("the mean gradient")
        self._mean, self._gradients = None, {}
        self._inner = {ref: inner for ref, inner in self._inner.items() if ref in params["inner"]}
        view = self._view(params, context, replica.weights)
        stepper = self._steppers.get(
            (view, repr(request.optimizer)),
            lambda: Stepper(view.layout, request.optimizer, on_cpu=mean.gradient.is_cpu),
        )
        by_rank = self._ranks.all_gather_objects(replica.step(mean, request, stepper, context))
        names = [name for name in ("norm2", "slice_norm2", *SUMMED) if name in by_rank[0]]
        metrics = by_rank[0] | {name: sum(part[name] for part in by_rank) for name in names}
        metrics["checksum"] = float(sum(int(part["checksum"]) for part in by_rank) % (2**CHECKSUM_BITS - 1))
        if metrics.get("slice_norm2"):
            pushed = sum(part["effective_learning_rate"] * part["slice_norm2"] for part in by_rank)
            metrics["effective_learning_rate"] = pushed / metrics["slice_norm2"]
        return {}, metrics

    def _verify(self, inputs: Inputs, params: Any, context: Context) -> Outputs:
        by_rank = self._ranks.all_gather_objects(int(self._require_replica().checksum()))
        return {}, {"checksum": float(sum(by_rank) % (2**CHECKSUM_BITS - 1))}

    def _export(self, inputs: Inputs, params: Any, context: Context) -> Outputs:
        replica = self._require_replica()
        view = self._view(params, context, replica.weights)
        values = {name: replica.get_part(name) for name in params.get("parts", ())}
        values |= {name: self._read_inner(ref) for name, ref in params.get("inner", {}).items()}
        outputs = {name: view.gather(value, context) for name, value in values.items()}
        if "shard" in params:
            outputs["shard"] = view.gather(replica.shard(0, 1), context, *params["shard"])
        return outputs, {}

    def _add_up(self, values: list[float]) -> list[float]:
        total: list[float] = self._ranks.all_reduce_sum(torch.tensor(values, dtype=torch.float64)).tolist()
        return total

    def _block_on(self, operation: Callable[[Group], Any], params: Any, context: Context) -> Any:
        """Run an operation on this rank's group. All ranks abort if one fails, times out or is interrupted."""
        group, ended = self._group, list[Any]()
        if group is None:
            raise ExchangeAborted(
                "this worker cannot join the all-reduce, because its processes started after the process group was "
                "formed; Ripieno retries a few times before giving up"
            )

        def run() -> None:
            try:
                if self._ranks.device.type != "cpu":
                    torch.accelerator.set_device_index(self._ranks.device)
                ended.append(operation(group))
            except Exception as error:
                ended.append(ExchangeAborted(str(error)))  # without the frames, which hold the shards

        thread, ends_s = Thread(target=run, name="exchange", daemon=True), monotonic() + params["timeout_s"]
        thread.start()
        while True:
            thread.join(POLL_S)
            error = ended[0] if ended and isinstance(ended[0], Exception) else None
            state = torch.tensor([not ended, error is not None or context.interrupted() or monotonic() > ends_s]).int()
            dist.all_reduce(state)  # on the CPU, so over gloo
            if state[1]:
                group.close()
                raise ExchangeAborted(
                    str(
                        error
                        or "the collective operation timed out, was interrupted, or failed in another rank; "
                        "Ripieno retries a few times before giving up"
                    )
                )
            if not state[0]:
                return ended[0]
