"""Workers that answer at once. As a program, it connects N of them to the engine whose endpoint is on stdin."""

from __future__ import annotations

import asyncio
import secrets
import sys
from collections.abc import Mapping
from random import Random
from typing import Any

import grpc
import msgspec

from ripieno._shared.ballots import Gradient
from ripieno.cluster.worker_connections import SessionCredentials
from ripieno.cluster.worker_connections.grpc_settings import PROTOCOL, SERVER_NAME, read_host_token
from ripieno.orchestrator.engine.core.messages import FASTEST, GRADIENTS_DONE, LEASE, STEPS, TERMS
from ripieno.orchestrator.runs.simulation.virtual_votes import VirtualVotes
from ripieno.orchestrator.train.strategy.lease_messages import decode_terms, encode_message
from ripieno.orchestrator.train.strategy.lease_steps import GroupHistory, LeaseSteps
from ripieno.protos import ripieno_pb2 as pb
from ripieno.protos.ripieno_pb2_grpc import SessionsStub

OUTPUTS = {"init": ("weights", "optimizer"), "export": ("shard",)}

STEP_S = 0.15
"""About the step of GPT-2 on 512 GPUs. It decides how many steps a lease has."""


def invent_metrics(kind: str, params: Mapping[str, Any]) -> dict[str, float]:
    """Return the metrics that the engine needs from a work item."""
    return {
        "init": {"train_samples": 1e12, "validation_samples": 0.0, "test_samples": 0.0},
        "gradient": {"loss": 1.0, "norm2": 1.0, "samples": 1.0},
        "join": {LEASE: 1.0},
        "step": {"norm2": 0.5, "learning_rate": 0.1, "checksum": 0.0, "members": params.get("size", 0)},
    }.get(kind, {})


class Leases:
    """Invents the report of a lease whose steps take STEP_S each, with the code that members use."""

    def __init__(self) -> None:
        self.steps = 0

    def report(self, encoded: bytes) -> bytes:
        terms = decode_terms(encoded)
        plan = LeaseSteps(terms, GroupHistory(), 0.0)
        votes = VirtualVotes(())  # only its clock is used
        draw = Random(terms.state.step)
        metrics = invent_metrics("gradient", {})
        while not plan.report.steps or not (plan.needs_engine or votes.now_s >= terms.seconds):
            votes.opened_s = votes.now_s
            votes.met_s = votes.voted_s = votes.opened_s + STEP_S / 2
            votes.now_s += STEP_S
            step = plan.state.step + 1
            counted = [
                (plan.jobs[block].rank, Gradient(block, step, 0.0, draw.uniform(0.4, 0.5) * STEP_S, metrics))
                for block in plan.open_step()
            ]
            plan.choose_rule(votes)
            plan.commit(votes, counted, {"gradient_bytes": 0.0})
            plan.finish_step(votes, counted, invent_metrics("step", {}), confirms=False)
        self.steps = len(plan.report.steps)
        return encode_message(plan.make_report(votes.now_s))


async def _answer(engine: SessionCredentials, name: str, leases: Leases, ended: asyncio.Barrier) -> None:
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
            reply.result.metrics.update(invent_metrics(work.kind, params := msgspec.msgpack.decode(work.params)))
            if work.kind == LEASE:
                reply.result.report = leases.report(params[TERMS]) if TERMS in params else b""
                await ended.wait()
                reply.result.metrics.update({STEPS: leases.steps, GRADIENTS_DONE: leases.steps, FASTEST: STEP_S / 2})
            reply.result.outputs.update({key: f"{work.attempt.work_id}.{key}" for key in OUTPUTS.get(work.kind, ())})
            await stream.write(reply)


async def _serve(engine: SessionCredentials, workers: int) -> None:
    names = ["aggregator-0", *(f"worker-{number}" for number in range(workers))]
    leases, ended = Leases(), asyncio.Barrier(workers)
    await asyncio.gather(*(_answer(engine, name, leases, ended) for name in names), return_exceptions=True)


if __name__ == "__main__":
    asyncio.run(_serve(SessionCredentials.from_json(input()), int(sys.argv[1])))
