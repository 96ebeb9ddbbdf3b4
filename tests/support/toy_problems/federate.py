"""A toy federation: each client has one number, and local training moves halfway to it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from math import inf
from typing import Any

import torch

from ripieno.orchestrator.engine.components import make_quorum
from ripieno.orchestrator.engine.worker_pools.latency_models import hash_to_uniform
from ripieno.orchestrator.federate.strategy.fedbuff import BufferedFederation
from ripieno.orchestrator.federate.strategy.secure_aggregation import SecureFederation
from ripieno.orchestrator.federate.strategy.settings_and_metrics import FederationSettings, Rounds
from ripieno.orchestrator.federate.strategy.synchronous_rounds import Federation
from ripieno.orchestrator.train.backup_workers.deadline_and_min_results import Deadline
from tests.support.toy_problems.toy_problem import Answer, Case, Kinds
from tests.support.toy_problems.train import SIZE, compressed, evaluate, init

CLIENTS = 12


def _partition(inputs: Mapping[str, Any], params: Any, seed: int, work_id: int) -> Answer:
    return {"partition": {"sizes": torch.full((params["partition"]["clients"],), 10)}}, {}


def _local_update(inputs: Mapping[str, Any], params: Any, seed: int, work_id: int) -> Answer:
    """Move halfway to the client's target, plus noise that depends on the work item. The state counts the visits."""
    client = int(params["client"].rpartition("-")[2])  # "3", or the site "worker-3"
    target = [hash_to_uniform(seed, client, i) for i in range(SIZE)]
    noise = [0.1 * hash_to_uniform(seed, work_id, i) for i in range(SIZE)]
    w = inputs["weights"]["w"]
    update = w + (torch.tensor(target, dtype=torch.float64) - w) / 2 + torch.tensor(noise, dtype=torch.float64)
    outputs: dict[str, dict[str, Any]] = {"update": {"w": update}}
    if params["control"]:
        before = inputs["client"]["visits"] if "client" in inputs else torch.zeros(())
        outputs["client"] = {"visits": before + 1}
    loss = float((w - update).square().sum())
    samples = 10.0 + client % 3
    metrics = {"samples": samples, "weight": samples, "loss": loss, "first_loss": 2 * loss, "reach": 0.5}
    return compressed(outputs, inputs, params, metrics)


def _local_updates(inputs: Mapping[str, Any], params: Any, seed: int, work_id: int) -> Answer:
    """Return each client's own update. One in ten diverges."""
    updates, metrics = [], {}
    for id_, client in enumerate(params["clients"], start=params["first_id"]):
        outputs, values = _local_update(inputs, {**params, "client": str(client), "control": ""}, seed, id_)
        updates.append(outputs["update"]["w"])
        values = {**values, "update_norm": inf if hash_to_uniform(seed, id_, SIZE) < 0.1 else 1.0}
        metrics |= {f"{name}.{client}": value for name, value in values.items()}
    return {"updates": {"w": torch.stack(updates)}}, metrics


def _combine(inputs: Mapping[str, Any], params: Any, seed: int, work_id: int) -> Answer:
    """Average by sample count, discounting stale updates. The server's state is the sum of the clients' visits."""
    shares = {one["id"]: one["samples"] / (1 + one["staleness"]) for one in params["updates"]}
    for name in [name for name in inputs if name.startswith("updates.")]:
        rows = enumerate(inputs[name]["w"], start=int(name.removeprefix("updates.")))
        inputs = {**inputs, **{f"update.{id_}": {"w": row} for id_, row in rows}}
    updates = {work: inputs[f"update.{work}"]["w"] for work in shares}
    mean = sum((updates[work] * share for work, share in shares.items()), torch.zeros(SIZE, dtype=torch.float64))
    weights = mean / sum(shares.values())
    steps = [update - inputs["weights"]["w"] for update in updates.values()]
    step = sum(steps, torch.zeros(SIZE, dtype=torch.float64)) / len(steps)
    metrics = {
        "counted": float(len(updates)),
        "sum_norm2": sum(float(each @ each) for each in steps),
        "mean_norm2": float(step @ step),
    }
    outputs = {"weights": {"w": weights}}
    if params["rule"]["name"] == "scaffold":
        visits = inputs["server"]["visits"] if "server" in inputs else torch.zeros(())
        for work in shares:
            visits = visits + inputs[f"client.{work}"]["visits"]
            visits = visits - (inputs[f"before.{work}"]["visits"] if f"before.{work}" in inputs else 0)
        outputs["server"] = {"visits": visits}
    return outputs, metrics


def _make_secure_step(output: str) -> Callable[..., Answer]:
    """Return a site's operation in secure aggregation, which hides nothing here."""
    return lambda inputs, params, seed, work_id: ({output: {"w": torch.ones(1)}}, {})


def _secure_update(inputs: Mapping[str, Any], params: Any, seed: int, work_id: int) -> Answer:
    outputs, metrics = _local_update(inputs, params, seed, work_id)
    return {"masked": outputs["update"]}, metrics


def _secure_sum(inputs: Mapping[str, Any], params: Any, seed: int, work_id: int) -> Answer:
    parts = [inputs[f"masked.{params['sites'].index(site)}"]["w"] * it for site, it in params["there"].items()]
    return {"update": {"w": sum(parts, torch.zeros(SIZE, dtype=torch.float64)) / sum(params["there"].values())}}, {}


KINDS: Kinds = {
    "secure_keys": _make_secure_step("keys"),
    "secure_shares": _make_secure_step("sealed"),
    "secure_update": _secure_update,
    "secure_opening": _make_secure_step("opened"),
    "secure_sum": _secure_sum,
    "init": init,
    "partition": _partition,
    "local_update": _local_update,
    "local_updates": _local_updates,
    "combine": _combine,
    "evaluate": evaluate,
}


def settings(
    rule: str, *, asked: int = 6, needed: int = 4, rounds: int = 8, real: bool = False, compressed: bool = False
) -> FederationSettings:
    """Return the settings for simulated clients or, with `real`, for sites."""
    return FederationSettings(
        seed=7,
        rounds=Rounds(rounds, needed=needed, sampled=asked, evaluate_every=3),
        population=CLIENTS,
        partition=None if real else {"kind": "iid", "clients": CLIENTS, "seed": 7},
        local={"epochs": 1, "batch_size": 5},
        optimizer={"name": "sgd", "lr": 0.1},
        rule={"name": rule},
        proxy={"split": "validation", "samples": 10},
        decay=0.99,
        control="scaffold" if rule == "scaffold" else "",
        compression={"name": "int8"} if compressed else None,
    )


CASES: Mapping[str, Case] = {
    **{
        f"federate {rule} {quorum}": Case(
            partial(Federation, settings(rule)), partial(make_quorum, quorum, **options), KINDS
        )
        for rule, quorum, options in (
            ("fedlaw", "full", {}),
            ("fedlaw", "dynamic", {}),
            ("scaffold", "rate", {}),
            ("scaffold", "static", {"k": 4}),
        )
    },
    "federate with a deadline": Case(
        partial(Federation, settings("scaffold")), partial(Deadline, make_quorum("full"), 0.8, 2), KINDS
    ),
    "federate sites at the bell": Case(
        partial(Federation, settings("fedavg", asked=4, needed=3, real=True)), partial(make_quorum, "bell"), KINDS
    ),
    "federate sites": Case(
        partial(Federation, settings("scaffold", asked=4, needed=3, real=True)),
        partial(make_quorum, "static", k=3),
        KINDS,
    ),
    "federate sites by secure sums": Case(
        partial(SecureFederation, settings("fedavg", asked=5, needed=5, real=True)), partial(make_quorum, "full"), KINDS
    ),
    "federate three together": Case(
        partial(Federation, replace(settings("fedavg", needed=6), group_size=3)), partial(make_quorum, "full"), KINDS
    ),
    "federate compressed": Case(
        partial(Federation, settings("fedavg", compressed=True)), partial(make_quorum, "static", k=4), KINDS
    ),
    "federate buffered": Case(
        partial(BufferedFederation, settings("fedbuff", asked=5, needed=3, compressed=True)),
        partial(make_quorum, "first"),
        KINDS,
    ),
    "federate buffered sites": Case(
        partial(BufferedFederation, settings("fedbuff", asked=5, needed=3, real=True)),
        partial(make_quorum, "first"),
        KINDS,
    ),
}
"""Federations with each applicable quorum, a deadline, sites and buffered aggregation."""
