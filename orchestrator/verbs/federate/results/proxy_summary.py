"""Summary rows and warnings for the aggregation rules that train on a proxy set."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence

from ripieno.orchestrator.result_files.result_writer_interface import Pairs

KEPT = "fedlaw_kept"
KEPT_ROUNDS = "fedlaw_kept_rounds"
LACKS = "proxy_lacks."  # prefix of a class without proxy samples

PROBLEMS = {
    "proxy_too_small": "federate.proxy has fewer than 20 samples, too few for FedLAW's held-out check, so fedlaw used "
    "FedAvg. Give the server more samples",
    "proxy_shifted": "federate.proxy (from the validation split) seems to have another distribution than the training "
    "split, and the server pulls the model toward it. If that is not intended, set federate.aggregation to fedavg",
}
"""Warnings, by the round metric that raises them."""


def is_proxy_problem(metric: str) -> bool:
    return metric in PROBLEMS or metric.startswith(LACKS)


def describe_proxy_problems(metrics: Collection[str]) -> Iterator[str]:
    """Yield a warning for each problem that these metric names show."""
    yield from (text for name, text in PROBLEMS.items() if name in metrics)
    if lacking := ", ".join(name.removeprefix(LACKS) for name in metrics if name.startswith(LACKS)):
        yield f"federate.proxy has no sample of the classes {lacking}; by default, built-in rules then use FedAvg"


def count_kept_rounds(rounds: Sequence[Mapping[str, float]]) -> int | None:
    """Return the number of rounds that kept FedLAW's weights, or None for another rule."""
    flags = [metrics[KEPT] for metrics in rounds if KEPT in metrics]
    return int(sum(flags)) if flags else None


def summarize_proxy_use(rounds: Sequence[Mapping[str, float]]) -> Pairs:
    """Return summary rows from the metrics of all rounds: whose model FedLAW kept, and the warnings."""
    rows = []
    if (kept := count_kept_rounds(rounds)) is not None:
        tuned = sum(bool(metrics.get("fine_tuned")) and not metrics[KEPT] for metrics in rounds)
        others = f"a fine-tuned FedAvg in {tuned:,}, plain FedAvg in {len(rounds) - kept - tuned:,}"
        rows.append((KEPT_ROUNDS.replace("_", " "), f"{kept:,} of {len(rounds):,}; {others}"))
    names = dict.fromkeys(name for metrics in rounds for name in metrics if is_proxy_problem(name))
    return [*rows, *(("warning", text) for text in describe_proxy_problems(names))]
