"""One rank of a gang: computes its part of each work item and writes its shard of the outputs."""

from __future__ import annotations

import os
import signal
import warnings
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from multiprocessing.connection import Connection
from pathlib import Path

import msgspec
import torch
import torch.distributed as dist

from ripieno.cluster.shared_memory import SharedFolder
from ripieno.orchestrator.engine.core.messages import Json, Ref, Work
from ripieno.orchestrator.engine.tensor_store.shared_memory_store import SharedValues
from ripieno.orchestrator.engine.tensor_store.tiered_store import PreallocatedTensors
from ripieno.orchestrator.engine.worker_pools.executor_interface import WorkFailed
from ripieno.orchestrator.runtime.workers.batch_measurement import measure_batches
from ripieno.orchestrator.runtime.workers.injected_slowdown import Slowdown
from ripieno.orchestrator.runtime.workers.local_rank_supervision import enable_dumps
from ripieno.orchestrator.runtime.workers.rank_messages import RankReply, RankRequest, RankSettings
from ripieno.orchestrator.runtime.workers.work_item_execution import make_executor
from ripieno.orchestrator.runtime.workers.worker_process_setup import init_worker_context, resolve_device
from ripieno.trainers import Context, Tensors, decode
from ripieno.trainers.distributed import SHARDED
from ripieno.trainers.distributed.distributed_model import Gang
from ripieno.trainers.distributed.multi_rank_operations import GANG_OPERATIONS
from ripieno.trainers.distributed.rank_collectives import Ranks
from ripieno.trainers.distributed.sharded_model_all_reduce import ShardedReplica
from ripieno.trainers.errors import BatchDivided
from ripieno.trainers.gradient_exchange import nccl_backend
from ripieno.trainers.operations.operation_interface import Outputs
from ripieno.trainers.tensors.safetensors_encoding import make_safetensors_header


def serve(argument: str) -> None:
    """Execute work items until the worker disconnects."""
    settings = msgspec.json.decode(argument, type=RankSettings)
    connection = Connection(os.dup(0))
    with Path(os.devnull).open() as devnull:
        os.dup2(devnull.fileno(), 0)  # user code may read stdin
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    enable_dumps(Path(settings.stacks))
    warnings.filterwarnings("ignore", category=FutureWarning, module=r"torch\.distributed")  # triggered by DeepSpeed
    ranks = _init_process_group(settings)
    values = GangValues(SharedFolder(Path(settings.folder), create=False), ranks)
    context = replace(init_worker_context(settings.training), device=ranks.device, ranks=ranks)
    if settings.training.is_site:
        context = replace(context, is_site=True, share_order=ranks.broadcast_object)
    gang = Gang(ranks)
    replica = ShardedReplica(gang)

    def run(kind: str, inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
        if SHARDED in params:
            outputs, metrics = replica.run(kind, inputs, params, context)
        else:
            if kind != "evaluate":  # it may step the backend's optimizer
                replica.save_inner_state()
            outputs, metrics = GANG_OPERATIONS[kind](inputs, params, context, gang)
        return (outputs if ranks.rank == 0 else {}), metrics

    def run_once(kind: str, inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
        """Leave a repetition with smaller passes to the worker, since the other ranks wait in a collective."""
        return context.division.run(params, lambda own: run(kind, inputs, own, context), may_repeat=lambda: False)

    stop = WorkerChannel(connection)
    # Slowing rank 0 slows all ranks.
    slowdown = Slowdown(1.0 if ranks.rank else settings.slow_factor, stop.is_stop_requested)
    execute = slowdown.wrap_executor(
        make_executor(values, replace(context, interrupted=slowdown.poll), measure_batches(run_once))
    )
    with suppress(EOFError):
        while True:
            request = msgspec.msgpack.decode(stop.next_work(), type=RankRequest)
            try:
                outputs, metrics = execute(Work(request.id, 0, request.kind, request.inputs, request.params))
                answered = RankReply(dict(outputs), dict(metrics))
            except WorkFailed as failed:
                sizes = failed.__cause__.sizes if isinstance(failed.__cause__, BatchDivided) else {}
                answered = RankReply(failure=failed.failure, pass_sizes=sizes)
            connection.send_bytes(msgspec.msgpack.encode(answered))


class WorkerChannel:
    """Receives work items and stop requests from the worker."""

    def __init__(self, connection: Connection) -> None:
        self._connection, self._stop_received = connection, False

    def next_work(self) -> bytes:
        """Return the next encoded work item. Raises EOFError."""
        self._stop_received = False
        while not (text := self._connection.recv_bytes()):
            pass  # a stop request for finished work
        return text

    def is_stop_requested(self) -> bool:
        if not self._stop_received and self._connection.poll():
            self._stop_received = not self._connection.recv_bytes()
        return self._stop_received


class GangValues(SharedValues):
    """A rank's value store. Ranks on the first host share output buffers; remote ranks get meta tensors."""

    def __init__(self, folder: SharedFolder, ranks: Ranks) -> None:
        super().__init__(folder)
        self._folder, self._ranks = folder, ranks

    def get(self, ref: Ref) -> Tensors:
        """Return a value. All ranks must call this."""
        return self._ranks.broadcast_tensors(super().get(ref) if self._ranks.is_on_first_host else {})

    def allocate(self, like: Tensors) -> Tensors:
        """Allocate an output shaped like rank 0's `like`. All ranks must call this."""
        if self._ranks.rank:
            temporary, forms = self._ranks.broadcast_object(None)
            return decode(self._folder.join(temporary)) if self._ranks.is_on_first_host else forms
        start, _ = make_safetensors_header(like)
        draft = self._folder.draft(len(start) + sum(tensor.nbytes for tensor in like.values()), together=True)
        draft.buffer[: len(start)] = start
        self._ranks.broadcast_object(
            (
                draft.temporary_path,
                {name: tensor.to("meta") for name, tensor in like.items() if self._ranks.remote_ranks},
            )
        )
        return PreallocatedTensors(decode(draft.buffer), draft)


def _init_process_group(settings: RankSettings) -> Ranks:
    """Join the process group and set the environment variables that DeepSpeed reads."""
    rendezvous, local_ranks = settings.rendezvous, settings.rendezvous.get_ranks(settings.host)
    rank, ranks, device = settings.rank, sum(rendezvous.ranks), resolve_device(settings.training.device)
    local_rank = rank - local_ranks.start
    os.environ |= {
        "RANK": str(rank),
        "LOCAL_RANK": str(local_rank),
        "WORLD_SIZE": str(ranks),
        "LOCAL_WORLD_SIZE": str(len(local_ranks)),
        "MASTER_ADDR": rendezvous.address,
        "MASTER_PORT": str(rendezvous.port),
        "GLOO_SOCKET_IFNAME": settings.interface,
        "DS_ACCELERATOR": device.type,
    }
    backend = "gloo"
    if device.type != "cpu":
        nccl_backend.configure_process()
        torch.accelerator.set_device_index(local_rank)
        device = torch.device(device.type, torch.accelerator.current_device_index())
        backend = f"cpu:gloo,{device.type}:{dist.get_default_backend_for_device(device)}"
    dist.init_process_group(backend, init_method=rendezvous.url, rank=rank, world_size=ranks)
    return Ranks(rank, ranks, device, first_host_size=rendezvous.ranks[0], key=settings.key)
