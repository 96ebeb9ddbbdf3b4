"""The declared fields of sites' results. A site sends no others, and its server rejects a result that is invalid."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from ripieno.cluster.shared_memory import SharedFolder
from ripieno.orchestrator.engine.core.messages import PREPARE, WITHHELD, Json, Result, Work
from ripieno.trainers.errors import ValueDamaged
from ripieno.trainers.operations.federate.client_evaluation import MAX_METRICS, METRIC
from ripieno.trainers.operations.federate.local_client_training import CLIPPED, OWN_TRAINING, get_update_schema
from ripieno.trainers.operations.federate.secure_aggregation import RESULT_SCHEMAS
from ripieno.trainers.operations.model_update_compression import compress_schema
from ripieno.trainers.operations.operation_interface import Outputs, ResultSchema
from ripieno.trainers.operations.worker_warm_up import get_prepare_schema
from ripieno.trainers.tasks.metric_accumulation import MAX_NAME_LENGTH, SAMPLES, WEIGHT
from ripieno.trainers.tensors.safetensors_encoding import Tensors, decode
from ripieno.trainers.training.flops_and_latency import WORKLOAD_METRICS

SHOWN_CHARACTERS = 80
"""Characters of a site-supplied name shown in errors."""

MAX_METRIC = 1e100
"""Largest allowed metric, chosen so that its square does not overflow."""

METRIC_MINIMUMS = {"samples": 1.0, "weight": 1e-30, "reach": 0.0}
"""Lower bounds of specific metrics."""

NOISELESS_METRICS = frozenset({"loss", "first_loss", CLIPPED, *WORKLOAD_METRICS})
"""The metrics that depend on the contents of samples, and that DP-SGD's ε does not cover."""

WEIGHTS = "weights"
"""The input whose layout a site's outputs must match."""


EXPECTED_RESULTS: Mapping[str, Callable[[Mapping[str, Json]], ResultSchema]] = {
    PREPARE: get_prepare_schema,
    "local_update": lambda params: compress_schema(get_update_schema(params), params, "update"),
    **RESULT_SCHEMAS,
}
"""The expected result of each operation that sites run. Accepted results are journaled and their values stored."""


def select_declared(kind: str, params: Mapping[str, Json], result: Outputs) -> Outputs:
    """Return a site's outputs and metrics without those that the operation does not declare."""
    outputs, metrics = result
    prefixes: tuple[str, ...] = (METRIC,) if OWN_TRAINING in params else ()
    if kind == "evaluate_client":
        schema = ResultSchema({}, frozenset({SAMPLES}))
        prefixes = (METRIC, WEIGHT)
    else:
        schema = EXPECTED_RESULTS[kind](params)
    names = schema.metrics | schema.optional_metrics
    return (
        {name: value for name, value in outputs.items() if name in schema.outputs},
        {name: value for name, value in metrics.items() if name in names or _is_task_metric(name, *prefixes)},
    )


def withhold_noiseless_metrics(metrics: Mapping[str, float]) -> Mapping[str, float]:
    """Remove `NOISELESS_METRICS`, and mark a DP-SGD update as lacking them."""
    kept = {name: value for name, value in metrics.items() if name not in NOISELESS_METRICS}
    return {**kept, WITHHELD: 1.0} if CLIPPED in metrics else kept


def make_result_validator(folder: SharedFolder) -> Callable[[Work, Result], str]:
    """Return a function that describes the problem with a result, or returns "" if it is valid.

    A valid result has exactly the requested outputs and metrics, and its tensors match the input weights in name, dtype
    and shape. The tensor contents are left to the aggregation rule.
    Cost: 20 µs, independent of size.
    """

    def inspect(work: Work, result: Result) -> str:
        try:
            if work.kind == "evaluate_client":
                return _check_evaluation(result)
            return _check_fields(work, result) or _check_outputs(work, result, folder)
        except ValueDamaged as error:
            return str(error)
        except KeyError as error:
            return f"value {error} is missing"

    return inspect


def _check_fields(work: Work, result: Result) -> str:
    expected = EXPECTED_RESULTS[work.kind](work.params)
    if WITHHELD in result.metrics and CLIPPED in expected.metrics:
        expected = expected._replace(metrics=(expected.metrics - NOISELESS_METRICS) | {WITHHELD})
    named = {name for name in result.metrics if OWN_TRAINING in work.params and _is_task_metric(name, METRIC)}
    optional = expected.optional_metrics | (named if len(named) <= MAX_METRICS else set())
    missing = [*(expected.outputs.keys() - result.outputs.keys()), *(expected.metrics - result.metrics.keys())]
    if missing:
        return f"it is missing {', '.join(sorted(missing))}"
    unexpected = (result.outputs.keys() - expected.outputs) | (result.metrics.keys() - expected.metrics - optional)
    if unexpected:
        return (
            f"the site's result has {len(unexpected)} unexpected outputs or metrics, "
            f"such as {min(unexpected)[:SHOWN_CHARACTERS]!r}. "
            "Check the site's Ripieno version"
        )
    for name, value in result.metrics.items():
        minimum = METRIC_MINIMUMS.get(name, -MAX_METRIC)
        if not minimum <= value <= MAX_METRIC:  # also catches NaN
            return f"metric {name} is {value:g}"
    return ""


def _check_evaluation(result: Result) -> str:
    """Check a site's evaluation, whose metrics have the names that its task gives them."""
    if result.outputs or SAMPLES not in result.metrics or len(result.metrics) > 1 + 2 * MAX_METRICS:
        return (
            f"a site's evaluation result must have a sample count, at most {MAX_METRICS} metrics and no tensors. "
            "Check the site's Task.metrics and Ripieno version"
        )
    for key, value in result.metrics.items():
        if key != SAMPLES and not _is_task_metric(key, METRIC, WEIGHT):
            return (
                f"the site's evaluation has the unexpected metric {key[:SHOWN_CHARACTERS]!r}. "
                "Use short, printable metric names"
            )
        minimum = METRIC_MINIMUMS.get(key, 0.0 if key.startswith(WEIGHT) else -MAX_METRIC)
        if not minimum <= value <= MAX_METRIC:  # also catches NaN
            return f"metric {key[:SHOWN_CHARACTERS]!r} is {value:g}"
    return ""


def _is_task_metric(key: str, *prefixes: str) -> bool:
    name = key.partition(".")[2]
    return key.startswith(prefixes) and name.isprintable() and 0 < len(name) <= MAX_NAME_LENGTH


def _check_outputs(work: Work, result: Result, folder: SharedFolder) -> str:
    outputs = {output: decode(folder.read(ref)) for output, ref in result.outputs.items()}
    expected = EXPECTED_RESULTS[work.kind](work.params).outputs
    weights = decode(folder.read(work.inputs[WEIGHTS])) if expected and WEIGHTS in work.inputs else {}
    for output, template in expected.items():
        if mismatch := _compare_tensors(outputs[output], template(weights)):
            return f"the site's {output} {mismatch}. Check that the site builds the same model as the server"
    return ""


def _compare_tensors(tensors: Tensors, expected: Tensors) -> str:
    """Describe the first mismatch with the expected tensors, or return ""."""
    missing = sorted(expected.keys() - tensors.keys())
    if missing:
        return f"has no {', '.join(missing)}"
    for name, tensor in tensors.items():
        if name not in expected:
            return f"has the tensor {name[:SHOWN_CHARACTERS]!r}, which the server's model does not have"
        template = expected[name]
        if tensor.shape != template.shape or tensor.dtype != template.dtype:
            actual, required = (f"{t.dtype} of shape {list(t.shape)}" for t in (tensor, template))
            return f"has {name} as {actual}, expected {required}"
    return ""
