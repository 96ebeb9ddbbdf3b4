"""Server-side aggregation of a federated round."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from math import isfinite, isnan, sqrt
from typing import Any

import msgspec

from ripieno.trainers.aggregation import AggregationResult, Cohort, Rule, Update, make_rule
from ripieno.trainers.aggregation.dp_fedavg import Privacy, compute_private_mean
from ripieno.trainers.aggregation.proxy_distribution_shift import is_shifted
from ripieno.trainers.aggregation.rule_guard import GuardedRule
from ripieno.trainers.aggregation.update_statistics import measure_updates
from ripieno.trainers.hooks.step_hooks import HOOK, FlatStep, has_step_hooks, step_with_hooks
from ripieno.trainers.operations.operation_interface import Json, Kind, Outputs
from ripieno.trainers.optimizing.optimizer_state_serialization import STATE
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tensors.deterministic_sums import squared_distance
from ripieno.trainers.tensors.device_transfer import copy_to_device
from ripieno.trainers.tensors.kept_values import download_joined
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.federated_server_data import Proxy
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS, select_frozen

ON_DEVICE, ON_HOST = "on_device", "on_host"
"""A parameter and a metric; see `with_inputs_on_device`."""


class UpdateInfo(msgspec.Struct, frozen=True):
    """Metadata of a client update in the quorum.

    Attributes:
        id: The work id.
        client: The client's name.
        samples: The client's sample count.
        staleness: The age, in versions, of the weights that the client started from.
        weight: The aggregation weight. None uses `samples`.
        reach: The learning rate times the effective number of steps; see `Update`.
        norm: The update's norm ‖y - w‖, if known.
    """

    id: int
    client: str
    samples: float
    staleness: int = 0
    weight: float | None = None
    reach: float = 1.0
    norm: float | None = None


class ProxySet(msgspec.Struct, frozen=True):
    """The arguments of `Context.draw_proxy`."""

    split: Split
    samples: int
    balanced: bool = True
    simulated: bool = False


class CombineParams(msgspec.Struct, frozen=True):
    """Parameters of the "combine" operation.

    Attributes:
        rule: The aggregation rule's name and options.
        population: The total number of clients.
        optimizer: The server optimizer applied to the aggregated update. None applies the update unchanged.
        privacy: If set, a differentially private mean replaces the rule.
        split_state: Leave only the rule's state in "server", because clients receive that value.
        scale: A factor on each client's change of the parameters.
        round: The round, from 1, which seeds the rule. With 0, the work id does.
    """

    updates: list[UpdateInfo]
    rule: dict[str, Any]
    population: int
    proxy: ProxySet
    model: dict[str, Any]
    optimizer: dict[str, Any] | None = None
    privacy: Privacy | None = None
    progress: float = 1.0
    split_state: bool = False
    scale: float = 1.0
    round: int = 0


def with_inputs_on_device(kind: Kind) -> Kind:
    """Wrap `combine` so that, with the parameter "on_device", the rule computes on the device.

    It then gets the weights, the server's vectors and the updates' parameters there, as far as those have room. The new
    weights and state stay there for the next round. After a lack of memory the rule computes on the host, which rounds
    differently, so the metric "on_host" tells a replay to do the same.
    """

    def run(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
        kept = context.kept
        if not (params.get(ON_DEVICE) and kept.claim(context.device)):
            outputs, metrics = kind({name: _download_value(value) for name, value in inputs.items()}, params, context)
            has_moved = params.get(ON_DEVICE) and context.device.type != "cpu"
            return outputs, {**metrics, ON_HOST: 1.0} if has_moved else metrics
        placed = {name: _place_input(name, value, context) for name, value in inputs.items()}
        outputs, metrics = kind(placed, params, context)
        return {role: kept.download(role, value) for role, value in outputs.items()}, metrics

    return run


def _download_value(value: Tensors) -> Tensors:
    return value if all(tensor.is_cpu for tensor in value.values()) else download_joined(value)


def _place_input(name: str, value: Tensors, context: Context) -> Tensors:
    if name == "weights":
        return context.upload_weights(value)
    if name == "server":
        vectors = [key for key, tensor in _select_rule_state(value).items() if tensor.dim()]
        return context.kept.upload(name, value, context.device, vectors)
    if PARAMETERS not in value:
        return value
    flat = value[PARAMETERS]
    # A group's mean is read only once, in parts.
    if flat.is_cpu and name.startswith("update.") and context.kept.reserve_update(flat.nbytes, context.device):
        flat = copy_to_device(flat, context.device)
    # Buffers are many and small, so the host averages them sooner than it could launch the kernels.
    return {PARAMETERS: flat, **download_joined({key: value[key] for key in value if key != PARAMETERS})}


def combine(inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Aggregate client updates into new weights. Non-finite updates are dropped; if all are, nothing changes.

    Inputs:
        weights, update.<id>: The global weights and each client's result.
        base.<id>: The weights that a client started from, if they differ from the global ones.
        server, client.<id>, before.<id>: The server's state and a client's new and previous state, if any.
        step_state: With `split_state`, the state of the optimizer and the hooks, if any.
    Outputs: "weights", and "server" and "step_state" unless they are empty.

    Metrics: counted, dropped, samples, update_norm (‖new - old weights‖), sum_norm2, mean_norm2, coherence (for at
    least two clients; see `Spread`), proxy_lacks.CLASS (for at most 20 classes), proxy_shifted (in round 1, if set;
    see `is_shifted`), and the rule's own.

    Raises:
        WeightsMismatch, RuleUnknown, and the errors of `Proxy`.
    Exact: Sums run in order of work id. With privacy the result is not reproducible.
    """
    request = msgspec.convert(params, CombineParams)
    rule, context = make_rule(request.rule), context.for_work(request.round or context.work_id)
    model = context.model(request.model)
    weights = inputs["weights"]
    for name, value in inputs.items():
        if name == "weights" or name.startswith(("update.", "base.")):
            model.layout.require_fits(name, value)
    sent = [_make_update(infos, inputs) for infos in sorted(request.updates, key=lambda info: info.id)]
    updates = [update for update in sent if _is_usable(update, rule)]
    server = {**inputs.get("server", {}), **inputs.get("step_state", {})}
    by_id = {info.id: info for info in request.updates}
    used = [by_id[update.work_id] for update in updates]
    of_clients = _measure_clients(updates, [info.norm for info in used])
    if not updates:
        combined = AggregationResult(_clone_value(weights), _clone_value(server), {})
    elif request.privacy is not None:
        combined = compute_private_mean(weights, updates, request.privacy, _select_rule_state(server))
    else:
        scaled = updates if request.scale == 1 else _scale_updates(updates, request.scale, context)
        options = msgspec.structs.asdict(request.proxy)
        proxy = Proxy(context.with_whole_splits(), request.model, fixed_tensors=select_frozen(weights), **options)
        cohort = Cohort(weights, scaled, request.population, _select_rule_state(server), request.optimizer is not None)
        work = partial(_apply_rule, rule, cohort, proxy, request.round)
        combined = model.run_checking_base_once(weights, work) if rule.uses_proxy else work()
    if updates and (request.optimizer is not None or has_step_hooks(context.task)):
        on_host = combined._replace(weights=_download_value(combined.weights))
        combined = _take_server_step(request, _download_value(weights), on_host, server, context)
    before = weights[PARAMETERS]
    metrics = {
        "counted": float(len(updates)),
        "update_norm": sqrt(squared_distance(combined.weights[PARAMETERS].to(before.device), before)),
        **of_clients,
        "samples": sum(info.samples for info in used),
        "dropped": float(len(sent) - len(updates)),
        **combined.metrics,
    }
    shared = _select_rule_state(combined.state) if request.split_state else combined.state
    rest = {name: tensor for name, tensor in combined.state.items() if name not in shared}
    state = {name: value for name, value in (("server", shared), ("step_state", rest)) if value}
    return {"weights": {**combined.weights, **select_frozen(weights)}, **state}, metrics


def _apply_rule(rule: Rule, cohort: Cohort, proxy: Proxy, round_: int) -> AggregationResult:
    """Return the rule's result, with the metrics about the proxy set."""
    with proxy.context.randomness():  # also seeds random augmentation of the proxy samples
        combined = GuardedRule(rule).combine(cohort, proxy)
        metrics = dict(combined.metrics)
        if rule.uses_proxy and not proxy.balanced:
            metrics |= {f"proxy_lacks.{label}": 1.0 for label in proxy.drawn.missing[:20]}
        if rule.uses_proxy and round_ == 1 and proxy.simulated and is_shifted(proxy, cohort.weights):
            metrics["proxy_shifted"] = 1.0
    return combined._replace(metrics=metrics)


def _take_server_step(
    request: CombineParams, weights: Tensors, combined: AggregationResult, server: Tensors, context: Context
) -> AggregationResult:
    """Apply the server optimizer, if any, and the hooks, with the negated aggregated update as the pseudo-gradient.

    Source: Reddi et al. 2021, arXiv:2003.00295, algorithm 1.
    """
    new = {**_clone_value({**combined.weights, PARAMETERS: weights[PARAMETERS]}), **select_frozen(weights)}
    gradient = weights[PARAMETERS] - combined.weights[PARAMETERS]
    stepper = None if request.optimizer is None else context.stepper(request.model, request.optimizer)

    def take(state: Tensors, out: Tensors | None) -> Tensors:
        if stepper is not None:
            return stepper.step(new[PARAMETERS], gradient, state or stepper.make_initial_state())
        new[PARAMETERS].copy_(combined.weights[PARAMETERS])
        return {}

    lr = 1.0 if stepper is None else float(stepper.options["lr"])
    step = FlatStep(request.model, request.optimizer, new, gradient, request.progress, lr)
    stored = {name: tensor for name, tensor in server.items() if name.startswith((STATE, HOOK))}
    state, logged = step_with_hooks(step, take, stored, None, context)
    return AggregationResult(new, {**combined.state, **state}, {**combined.metrics, **logged})


def _select_rule_state(server: Tensors) -> Tensors:
    """Return the rule's part of the server state, without that of the optimizer and the hooks."""
    return {name: tensor for name, tensor in server.items() if not name.startswith((STATE, HOOK))}


def _measure_clients(updates: Sequence[Update], norms: Sequence[float | None]) -> dict[str, float]:
    norms2 = [norm**2 for norm in norms if norm is not None]
    moved = [(update.weights[PARAMETERS], update.base[PARAMETERS]) for update in updates]
    clients = measure_updates(moved, norms2 if len(norms2) == len(moved) else None)
    return {
        "sum_norm2": clients.sum_norm2,
        "mean_norm2": clients.mean_norm2,
        **({} if isnan(clients.coherence) else {"coherence": clients.coherence}),
    }


def _clone_value(value: Tensors) -> Tensors:
    return {name: tensor.clone() for name, tensor in value.items()}


def _make_update(info: UpdateInfo, inputs: Mapping[str, Tensors]) -> Update:
    return Update(
        work_id=info.id,
        client=info.client,
        weight=info.samples if info.weight is None else info.weight,
        weights=inputs[f"update.{info.id}"],
        base=inputs.get(f"base.{info.id}", inputs["weights"]),
        staleness=info.staleness,
        state=inputs.get(f"client.{info.id}", {}),
        state_before=inputs.get(f"before.{info.id}", {}),
        reach=info.reach,
    )


def _scale_updates(updates: Sequence[Update], scale: float, context: Context) -> list[Update]:
    """Scale each change of the parameters. On a device that happens in place, since copies would double the memory."""
    context.kept.drop_updates()  # a second attempt must not find scaled ones
    scaled = []
    for update in updates:
        after = update.weights[PARAMETERS]
        before = update.base[PARAMETERS].to(after.device)
        change = after - before if after.is_cpu else after.sub_(before)
        scaled.append(update._replace(weights={**update.weights, PARAMETERS: change.mul_(scale).add_(before)}))
    return scaled


def _is_usable(update: Update, rule: Rule) -> bool:
    """Return whether an update is finite and well-formed. An untrusted client may send anything."""
    if not (isfinite(update.weight) and update.weight > 0):
        return False
    if rule.control and not update.state:
        return False
    if any(value.shape != update.weights[PARAMETERS].shape for value in update.state.values()):
        return False
    values = (*update.weights.values(), *update.state.values(), *update.state_before.values())
    return all(isfinite(value.sum()) or bool(value.isfinite().all()) for value in values if value.is_floating_point())
