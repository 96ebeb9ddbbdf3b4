"""Workers that answer at once. As a program, it connects N of them to the engine whose endpoint is on stdin."""

from __future__ import annotations

import asyncio
import secrets
import sys
from collections.abc import Mapping
from typing import Any

import grpc
import msgspec

from ripieno.cluster.worker_connections import SessionCredentials
from ripieno.cluster.worker_connections.grpc_settings import PROTOCOL, SERVER_NAME, read_host_token
from ripieno.protos import ripieno_pb2 as pb
from ripieno.protos.ripieno_pb2_grpc import SessionsStub

OUTPUTS = {"init": ("weights", "optimizer"), "export": ("shard",)}


def invent_metrics(kind: str, params: Mapping[str, Any]) -> dict[str, float]:
    """Return the metrics that the engine needs from a work item."""
    return {
        "init": {"train_samples": 1e12, "validation_samples": 0.0, "test_samples": 0.0},
        "gradient": {"loss": 1.0, "norm2": 1.0, "samples": 1.0},
        "step": {"norm2": 0.5, "learning_rate": 0.1, "checksum": 0.0, "members": params.get("size", 0)},
    }.get(kind, {})


async def _answer(engine: SessionCredentials, name: str) -> None:
    settings = {"ssl_target_name_override": SERVER_NAME, "use_local_subchannel_pool": 1, "enable_http_proxy": 0}
    tls = grpc.ssl_channel_credentials(engine.certificate.encode())
    channel = grpc.aio.secure_channel(engine.address, tls, [(f"grpc.{key}", value) for key, value in settings.items()])
    stream: Any = SessionsStub(channel).Session(wait_for_ready=True)
    hello = pb.Hello(protocol=PROTOCOL, run=engine.run, secret=engine.secret, worker=name, slots=1)
    hello.role, hello.process, hello.host_token = name.split("-")[0], secrets.token_bytes(8), read_host_token(engine)
    await stream.write(pb.FromWorker(hello=hello))
    async for message in stream:
        for work in message.assignments.items:
            reply = pb.FromWorker(epoch=message.epoch, result=pb.Result(attempt=work.attempt))
            reply.result.metrics.update(invent_metrics(work.kind, msgspec.msgpack.decode(work.params)))
            reply.result.outputs.update({key: f"{work.attempt.work_id}.{key}" for key in OUTPUTS.get(work.kind, ())})
            await stream.write(reply)


async def _serve(engine: SessionCredentials, workers: int) -> None:
    names = ["aggregator-0", *(f"worker-{number}" for number in range(workers))]
    await asyncio.gather(*(_answer(engine, name) for name in names), return_exceptions=True)


if __name__ == "__main__":
    asyncio.run(_serve(SessionCredentials.from_json(input()), int(sys.argv[1])))
