"""Puts the figures of benchmarks/results where README.md and the manual tell them; with --check: as spec_reference.py.

A text stands here as on its page, with a field of `str.format` for each figure: who rewrites one rewrites the other.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from statistics import median
from string import Formatter
from typing import Any, TypeAlias

ROOT = Path(__file__).parents[1]
ATTACKS = ("none", "sign flipped", "x 100", "NaN", "labels flipped")
RULES = {
    "fedavg, proximal 0.01": "`fedavg`, `proximal: 0.01`",
    "fedavg, server momentum": "`fedavg`, `server_optimizer: {{name: sgd, lr: 1, momentum: 0.9}}`",
    "fedavg, server adam": "`fedavg`, `server_optimizer: {{name: adam, lr: 0.01}}`",
    "scaffold, momentum": "`scaffold`",
    "scaffold": "`scaffold`, clients without momentum",
    "fedawa, equal shares": "`fedawa`, shares left equal",
    "fedlaw, guard: false": "`fedlaw`, `guard: false`, the paper's",
    "fedlaw, learn: lambda": "`fedlaw`, `learn: lambda`",
    "fedlaw, learn: lambda, fine_tune": "`fedlaw`, `learn: lambda`, `fine_tune: true`",
}
"""Of benchmarks/fedlaw, as the manual writes them."""

NUMBER = r"[+-]?\d[\d.,]*(?<=\d)"
Row: TypeAlias = Mapping[str, Any]
Texts: TypeAlias = Iterator[tuple[str, Sequence[object]]]
"""Each with its figures. None ends with one."""


def rows(result: str, *names: str) -> dict[Any, Row]:
    """Of the rows that have these columns, by what is in them."""
    found = json.loads((ROOT / "benchmarks" / "results" / f"{result}.json").read_text(encoding="utf-8"))["rows"]
    return {tuple(row[name] for name in names): row for row in found if set(names) <= row.keys()}


def readme() -> Texts:
    slow = next(iter(rows("gangs_quorums", "optimizer", "not, s").values()))
    yield "to the same loss | {:.1f} s | {:.1f} s, waiting for all |", [slow["not, s"], slow["waiting for all, s"]]
    killed = rows("goodput", "failure every, s", "system", "kept")
    both = [killed[15, system, "yes"]["goodput"] for system in ("ripieno", "Ray Train")]
    yield "part of the undisturbed speed | {:.2f} | {:.2f}, Ray Train |", both
    started = [row["first round, s"] for row in rows("start_up", "system", "MLflow").values()]
    yield (
        "to the first round](docs/pages/engine.md#how-a-run-starts-and-ends) | {:.0f} s | {:.0f} s, Ray Train |",
        [
            started[0],
            started[-1],
        ],
    )
    for size, part in (("159,010", ""), ("1,930", "_small")):
        systems = rows(f"federated_simulation{part}", "system")
        speeds = [systems[(system,)]["clients/s"] for system in ("ripieno, together", "pfl-research")]
        yield f"with {size} parameters, each second | {{:.0f}} | {{:.0f}}, pfl-research |", speeds
    merged = rows("merge_speed", "method")[("ties",)]
    yield (
        "merged by TIES](docs/pages/merge.md) | {:.1f} s | {:.1f} s, mergekit |",
        [
            merged["ours, s"],
            merged["mergekit, s"],
        ],
    )
    ratios = [row["ours / DDP"] for row in rows("step_overhead", "ours / DDP").values()]
    yield "costs](docs/pages/step-costs.md) {:.1f} to {:.1f} times what torch's DDP adds.", [min(ratios), max(ratios)]


def elastic() -> Texts:
    told = {
        "one worker": "one worker",
        "eight, the same learning rate": "eight, as many epochs, the same learning rate",
        "eight, elastic batch": "eight, `elastic_batch: {{max: 256}}`",
    }
    found = rows("sheets_elastic_batch", "optimizer", "workers")
    for workers, name in told.items():
        both = [found[optimizer, workers] for optimizer in ("sgd", "adamw")]
        figures = [row[column] for row in both for column in ("steps", "accuracy %")]
        yield f"| {name} | {{}} | {{:.1f}} % | {{}} | {{:.1f}} % |", figures


def engine() -> Texts:
    ours, untracked, peer = rows("start_up", "system", "MLflow").values()
    first, whole = "first round, s", "whole, s"
    yield (
        "first round has ended {:.0f} s after the command was typed, where Ray Train's TorchTrainer takes {:.0f} s, "
        "and the whole process {:.0f} s, or {:.0f} s without MLflow, where that takes {:.0f} s.",
        [ours[first], peer[first], ours[whole], untracked[whole], peer[whole]],
    )


def controller() -> Texts:
    ours, peer = rows("start_up_cluster", "system").values()
    yield (
        "first round of a submitted run has ended {:.0f} s after the command was typed, where Ray Train's TorchTrainer "
        "takes {:.0f} s",
        [ours["first round, s"], peer["first round, s"]],
    )
    found, loads = rows("scheduler_workloads", "policy", "load"), (1.0, 2.0)

    def least_and_most(policy: str) -> Sequence[object]:
        ratios = [row["of Pollux's"] for (name, _), row in found.items() if name == policy]
        return min(ratios), max(ratios)

    yield (
        "in the mean jobs end after {:.2f} to {:.2f} of the time that Pollux published for them, or {:.2f} to {:.2f} "
        "where nobody says how long they take; `las` takes {:.1f} to {:.1f} of it, `backfill` {:.1f} to {:.1f}.",
        [
            *least_and_most("goodput"),
            *least_and_most("goodput, nobody says how long it takes"),
            *least_and_most("las"),
            *least_and_most("backfill"),
        ],
    )
    drawn = rows("scheduler_drawn", "policy", "load of drawn workloads")
    chosen_on = [
        found["goodput", load]["mean completion, s"] / found["las", load]["mean completion, s"] for load in loads
    ]
    yield (
        "{:.2f} and {:.2f} of what `las` takes at loads 1 and 2; on ten others, drawn by chance, {:.2f} and {:.2f}.",
        [*chosen_on, *(drawn["goodput", load]["of las'"] for load in loads)],
    )

    yield from _philly()
    yield from _idle()


def _philly() -> Texts:
    columns = "mean wait, s", "p99 wait, s", "mean completion, s", "p99 completion, s"
    for load in ("0.7", "0.9", "1.1"):
        for (policy, _), row in rows(f"scheduler_philly_{load}", "policy", "load").items():
            figures = [row[name] / 60 for name in columns[:2]] + [row[name] / 3600 for name in columns[2:]]
            yield (
                f"| {load} | `{policy}` | {{:.1f}} | {{:,.0f}} | {{:.1f}} | {{:.0f}} | {{:.2f}} | {{:.2f}} | {{:,}} |",
                [*figures, row["of what could be"], row["fairness"], row["stopped"]],
            )


def _idle() -> Texts:
    fixed, elastic = rows("scheduler_idle", "a run with").values()
    yield (
        "which takes {:.0f} s with two workers, takes {:.0f} s ({:.0f} to {:.0f}) with two to six,",
        [fixed["run, s"], *(elastic[f"run, s{of}"] for of in ("", ": from", ": to"))],
    )
    yield (
        "the other one is started {:.1f} s after it was submitted, at most {:.1f} s;",
        [elastic["the other waits, s"], elastic["the other waits, s: to"]],
    )


def faults() -> Texts:
    kept = {
        key[:2]: row for key, row in rows("goodput", "failure every, s", "system", "kept").items() if key[2] == "yes"
    }

    def both(every: object, *columns: str) -> list[Any]:
        return [kept[every, system][column] for column in columns for system in ("ripieno", "Ray Train")]

    yield "| never | {:.0f} | {:.0f} | {:,.0f} | {:,.0f} |", both("never", "goodput", "samples/s")
    for every_s in (60, 30):
        text = f"| {every_s} s (one run each) | {{:.3f}} | {{:.3f}} | {{:,.0f}} | {{:,.0f}} |"
        yield text, both(every_s, "goodput", "samples/s")
    (ours, peer), (least, its_least), (most, its_most) = (both(15, column) for column in ("goodput", "from", "to"))
    yield (
        "| 15 s (three runs each) | {:.3f} ({:.3f} to {:.3f}) | {:.3f} ({:.3f} to {:.3f}) | {:,.0f} | {:,.0f} |",
        [ours, least, most, peer, its_least, its_most, *both(15, "samples/s")],
    )
    yield (
        "every 15 s that is {:.2f} times the goodput (the least of ours over the most of theirs is {:.2f}).",
        [ours / peer, least / its_most],
    )
    yield "which it writes every {:g} s, the best of", [kept[15, "Ray Train"]["checkpoint every, s"]]
    yield "of Ray Train's {:.1f} where failures are densest", [kept[15, "Ray Train"]["work goodput"]]
    undisturbed, its_undisturbed = both("never", "samples/s")
    yield "Ray Train's step is the quicker one, by {:.0f} %.", [100 * (its_undisturbed / undisturbed - 1)]


def tracking() -> Texts:
    two, four, full, fuller = rows("tracking", "case", "workers").values()
    yield (
        "as for a GPU: {:.2f}; four of them, {:.0f} rounds/s: {:.2f} (",
        [two["on / off"], four["rounds/s off"], four["on / off"]],
    )
    yield "two and four that fill both cores: {:.2f} and {:.2f}.", [full["on / off"], fuller["on / off"]]


def autohas() -> Texts:
    told = ["AutoHAS, fresh weights (the default)", "AutoHAS, young weights", "AutoHAS, kept weights, no warm-up"]
    for number, ((search,), row) in enumerate(rows("sheets_autohas", "search").items()):
        name = told[number] if number < len(told) else search
        figures = [row[column] for column in ("in top 3", "seeds", "cost", "regret, points")]
        yield f"| {name} | {{}} of {{}} | {{:.3f}} | {{:.2f}} |", figures
    live = rows("search_quality", "space", "method")
    hybrid = {"asha, propose autohas": "{{asha: {{propose: autohas}}}}"}
    for method in ("random", "asha", "autohas", *hybrid):
        both = [live[space, method] for space in ("training", "architecture")]
        figures = [row[column] for row in both for column in ("regret, points", "± regret")]
        yield f"| `{hybrid.get(method, method)}` |{' {:.1f} ± {:.1f} |' * 2}", figures


def merge() -> Texts:
    told = {
        "base": "the base",
        "uniform mean": "the mean",
        "task arithmetic": "`task_arithmetic`",
        "TIES, density .2": "`ties`, density 0.2",
        "TIES, density .5": "`ties`, density 0.5",
        "Iso-C": "`iso_c`",
    }
    found = rows("sheets_merging", "table", "method")
    for method, name in told.items():
        both = [found[f"four tasks, {table}", method] for table in "AB"]
        figures = [row[column] for row in both for column in ("normalised accuracy", "deviation")]
        yield f"| {name} | {{:.2f}} ± {{:.2f}} | {{:.2f}} ± {{:.2f}}{',' if method == 'Iso-C' else ' |'}", figures
    of_tasks = rows("merge_quality", "tasks", "method")
    for method in [method for tasks, method in of_tasks if tasks == "four"]:
        found = [of_tasks[tasks, method] for tasks in ("four", "two", "four, convolutions")]
        shares = [row[column] for row in found for column in ("of their own fine-tunes", "deviation")]
        yield f"| `{method}` | {{:.1f}} % |{' {:.2f} ± {:.2f} |' * 3}", [100 * found[0]["accuracy"], *shares]
    apart = [of_tasks["trained apart", method]["of their own fine-tunes"] for method in ("git_re_basin", "uniform")]
    yield "keeps {:.2f} of their accuracy, where their mean keeps {:.2f}", apart
    columns = ("ours, s", "mergekit, s", "times faster", "of its memory")
    for (method,), row in rows("merge_speed", "method").items():
        yield f"| `{method}` | {{:.1f}} s | {{:.1f}} s | {{:.1f}} | {{:.2f}} |", [row[column] for column in columns]
    large = rows("merge_speed_4", "method").values()
    taken = [end(row[system] for row in large) for system in ("ours, s", "mergekit, s") for end in (min, max)]
    private = [max(row[system] for row in large) / 1000 for system in ("private, MB", "its ")]
    yield "take {:.0f} to {:.0f} s, mergekit {:.0f} to {:.0f} s", taken
    yield "{:.1f} GB of private memory at most, where that takes {:.1f} GB", private
    yield "{:.1f} to {:.1f} times as fast", [end(row["times faster"] for row in large) for end in (min, max)]
    ((ours, cp),) = rows("merge_speed_4", "uniform reads and writes, GB/s", "cp does")
    yield "At 4 GB `uniform` moves {:.2f} of the bytes", [ours / cp]


def federate() -> Texts:
    systems = ("ripieno", "plain loops", "pfl-research", "Flower")
    simulated = rows("federated_simulation", "model", "system")
    speeds, whole = ([simulated["mlp", system][column] for system in systems] for column in ("clients/s", "whole, s"))
    yield (
        "{:.0f} clients/s, where as many plain PyTorch loops as cores do {:.0f}, pfl-research {:.0f} and Flower {:.0f}",
        speeds,
    )
    yield "with `together: 5`, of which more below, {:.0f}", [simulated["mlp", "ripieno, together"]["clients/s"]]
    yield (
        "A whole run of 20 rounds takes {:.0f} s from start to end, where these take {:.0f}, {:.0f} and {:.0f} s",
        whole,
    )
    large = rows("federated_simulation_cnn", "system")
    yield (
        "{:.2f} clients/s, plain loops {:.2f}, pfl-research {:.2f} and Flower {:.2f}; with `together` {:.2f}.",
        [large[system,]["clients/s"] for system in (*systems, "ripieno, together")],
    )
    small = rows("federated_simulation_small", "system")
    yield (
        "{:,.0f} clients/s, one after another {:.0f}, plain loops {:.0f}, pfl-research {:.0f} and Flower {:.0f}",
        [small[system,]["clients/s"] for system in ("ripieno, together", *systems)],
    )
    curve = rows("fedlaw_pfllib", "PFLlib's setting, rounds")
    yield "has {} % after 20 rounds, {} after 40 and {} after 80.", [curve[at,]["accuracy %"] for at in (20, 40, 80)]
    yield "The best of {} rounds has {} %, which", [*max(curve), curve[max(curve)]["accuracy %"]]
    for epochs in (1, 5):
        yield _rules(epochs)
    yield (
        "reaches {} ± {} with this partition, in which clients below ten samples are given some, and {} ± {} where the",
        [row[column] for row in rows("sheets_fedavg", "α", "by seed").values() for column in ("accuracy %", "sd")],
    )
    private, asked = rows("sheets_privacy", "privacy of", "epsilon"), ("∞", 8.0, 2.0)
    for of, name in (("clients", "of clients"), ("samples", "of their samples")):
        figures = [private[of, epsilon][column] for epsilon in asked for column in ("accuracy %", "sd")]
        yield f"| {name} | {{}} ± {{}} | {{}} ± {{}} | {{}} ± {{}} |", figures
    for (rule,), row in rows("sheets_byzantine", "rule").items():
        name = "`fedavg`, updates clipped" if rule == "fedavg, clipped" else f"`{rule}`"
        yield f"| {name} | {{}} | {{}} | {{}} | {{}} | {{}} |", [row[attack] for attack in ATTACKS]


def _rules(epochs: int) -> tuple[str, Sequence[object]]:
    """A whole table of benchmarks/fedlaw."""
    places = [(alpha, clients) for clients in (5, 20) for alpha in (0.1, 1, 10)]
    found: dict[Any, Row] = {}
    for part in (*(f"{alpha}-{clients}-{epochs}" for alpha, clients in places), "scaffold_momentum", "equal_shares"):
        found |= rows(f"fedlaw_{part}", "rule", "α", "clients a round", "local epochs")
    rules = [*dict.fromkeys(rule for rule, *_ in found)]
    for rule, before in (("scaffold, momentum", "scaffold"), ("fedawa, equal shares", "median")):
        rules.remove(rule)
        rules.insert(rules.index(before), rule)
    heads = (f"α = {alpha}, {'all' if clients == 20 else clients}" for alpha, clients in places)
    lines, figures = [f"| `local.epochs: {epochs}` | {' | '.join(heads)} |", f"|---|{'--:|' * len(places)}"], []
    for rule in rules:
        cells = [found[rule, *place, epochs] for place in places]
        shown = ("diverges" if cell.get("seeds that diverged") else "{} ± {}" for cell in cells)
        lines.append(f"| {RULES.get(rule, f'`{rule}`')} | {' | '.join(shown)} |")
        figures += [
            cell[name] for cell in cells if not cell.get("seeds that diverged") for name in ("accuracy %", "sd")
        ]
    return "\n".join(lines), figures


def search() -> Texts:
    told = {
        "successive halving": "`successive_halving`",
        "asha, from 1 epoch": "`{{asha: {{first: 1}}}}`",
        "asha, propose tpe": "`{{asha: {{propose: tpe}}}}`",
        "asha, propose autohas": "`{{asha: {{propose: autohas}}}}`",
        "hyperband, propose tpe": "`{{hyperband: {{propose: tpe}}}}`",
        "Optuna TPE": "Optuna's TPE",
        "Optuna TPE, Hyperband": "Optuna's TPE with Hyperband",
        "Syne Tune ASHA": "Syne Tune's ASHA",
    }
    found = rows("search_tables", "world", "method", "budget, trainings")
    for method in ("random", "tpe", "median", "asha", "hyperband", "pbt", *told):
        columns = ("regret, points", "± regret")
        figures = [found["curves", method, budget][column] for budget in (10, 25, 50) for column in columns]
        yield f"| {told.get(method, f'`{method}`')} |{' {:.1f} ± {:.1f} |' * 3}", figures
    yield "others have recorded (LCBench), {:,} searches each", [found["curves", "tpe", 50]["searches"]]
    whole, fewer = (rows(f"search_tables_{part}", "method", "budget, trainings") for part in ("policy", "finished"))
    others = ("random", "tpe", "cma_es", "AutoHAS's policy", "Optuna TPE")
    yield (
        "`random` lacks {:.1f} points, `tpe` {:.1f}, `cma_es` {:.1f}, the policy of AutoHAS {:.1f} and Optuna's TPE "
        "{:.1f}, each ± 0.2 or less.",
        [whole[method, 50]["regret, points"] for method in others],
    )
    gp = [fewer["gp", 50][column] for column in ("searches", "regret, points", "± regret")]
    yield "in {} searches `gp` lacks {:.1f} ± {:.1f} points.", gp
    speeds = [
        rows(f"search_throughput_{method}", "method", "slots", "trials")[method, slots, 10_000]["trials/s"]
        for method in ("random", "asha")
        for slots in (8, 1)
    ]
    yield "`random` does {:,.0f} a second with it and {:,.0f} without, `asha` {:,.0f} and {:,.0f}", speeds


def compression() -> Texts:
    codecs, found = rows("compression", "codec"), rows("compression", "way", "compression")
    names = [name for (name,) in codecs]
    each = " | ".join(["{:.3f}"] * len(names))
    yield f"| of the bytes | 1 | {each} |", [row["of the bytes"] for row in codecs.values()]
    told = {
        "train": "`train`, four workers",
        "train, 10 local steps": "with ten local steps",
        "federate": "`federate`, ten clients, eight rounds, α = 0.5",
    }
    for way, words in told.items():
        figures = [found[way, name][column] for name in names for column in ("accuracy %", "±")]
        whole = found[way, "none"]["accuracy %"]
        yield f"| {words} | {{:.1f}} | {' | '.join(['{:.1f} ± {:.1f}'] * len(names))} |", [whole, *figures]
    for what, column in (("encoding ten million numbers", "encode 10 M, ms"), ("decoding them", "decode 10 M, ms")):
        times = " | ".join(["{:.0f}"] * len(names))
        yield f"| {what}, ms | | {times} |", [row[column] for row in codecs.values()]
    yield "network slower than {:.1f} Gbit/s", [codecs[("int8",)]["worth it below, Gbit/s"]]
    with_momentum = found["train", "top_k, with momentum"]["accuracy %"]
    yield "in the table's `train` it comes to {:.1f} %.", [with_momentum]


def gallery() -> Texts:
    for (task, metric), row in rows("gallery", "task", "metric").items():
        yield (
            f"`{task}` | {row['verb']} | {row['lines']} | {metric} | {{:.3f}} | {{:.3f}} |",
            [row["Ripieno"], row["a plain loop"]],
        )


def gangs() -> Texts:
    yield (
        "comes to the same loss {:.1f} and {:.1f} times sooner with AdamW (by gradients, and by ten local steps), "
        "{:.1f} and {:.1f} times with SGD, than if each round waited for all.",
        [row["times faster"] for row in rows("gangs_quorums", "optimizer", "workers answer with").values()],
    )
    for (trainer, system), row in rows("gangs", "trainer", "started by").items():
        figures = [row[f"{column}{of}"] for column in ("start-up, s", "step, ms") for of in ("", ": from", ": to")]
        yield (
            f"| `{trainer}` | {system} |{' {:,.0f} ({:,.0f} to {:,.0f}) |' * 2} {{:,.0f}} |",
            [*figures, row["tokens/s"]],
        )


def overlap() -> Texts:
    for (speed,), row in rows("overlap", "Mbit/s").items():
        figures = [row[column] for column in ("a round, s", "with overlap", "times faster")]
        yield f"| {speed:,} Mbit/s | {{:.2f}} s | {{:.2f}} s | {{:.1f}} |", figures
    for (inner, steps), row in rows("overlap", "inner", "local steps").items():
        figures = [row["accuracy %"], row["with overlap"], -row["points lost"], row["± standard error"]]
        yield f"| `{inner}` | {steps} | {{:.1f}} | {{:.1f}} | {{:+.2f}} ± {{:.2f}} |", figures


def quorums() -> Texts:
    yield from _settings()
    yield from _stragglers()
    yield from _processes()
    yield from _bell()


def _settings() -> Texts:
    """Times over that of the best fixed k."""
    round_trips = ("const", "α=0.2", "α=0.7", "α=1.0", "Pareto", "slow4", "half", "tide")
    cells: dict[tuple[str, str], Row] = {}
    for name in (*"ABCDEF", "CNN"):
        found = {key[0]: row for key, row in rows(f"backup_workers_{name}", "round trips", "ratio").items()}
        columns = ["{:.2f}" if trips in found else "–" for trips in round_trips]
        figures = [found[trips]["ratio"] for trips in round_trips if trips in found]
        title = f"{name}, η ∝ k" if name in "BF" else name
        yield f"| {title} | {' | '.join(columns)} | {{:.1f}} |", [*figures, _of_best(found["Pareto"], "full")]
        cells |= {(name, trips): row for trips, row in found.items()}
    still = [row["ratio"] for (_, trips), row in cells.items() if trips not in ("half", "tide")]
    yield "best fixed k: {:.2f} in the median of the {} cells whose", [median(still), len(still)]
    worst = cells["D", "α=1.0"]
    yield "it waits for {:.1f} of 16 in the mean where {} would do. The", [worst["mean k"], worst["best k"]]
    constant = [_of_best(row, "adasync") < row["ratio"] for (name, _), row in cells.items() if name in "ACDE"]
    yield "is faster than `dynamic` in {} of the {} cells with constant η", [sum(constant), len(constant)]
    yield "A with exponential times takes it {:.2f} of", [_of_best(cells["A", "α=1.0"], "adasync")]
    growing = [_of_best(row, "adasync") for (name, _), row in cells.items() if name in "BF"]
    yield "`adasync` takes {:.1f} to {:.1f} of the best fixed k's time.", [min(growing), max(growing)]
    (noise,) = rows("backup_workers_noise", "ratio").values()
    yield (
        "{:.2f}, because it waits for {:.0f} of 16 in the mean where {} would do; `adasync` takes {:.2f}.",
        [noise["ratio"], noise["mean k"], noise["best k"], _of_best(noise, "adasync")],
    )


def _of_best(row: Row, policy: str) -> float:
    return float(row[policy] / row["best static"])


def _stragglers() -> Texts:
    found = rows("backup_workers_traces", "round trips", "ratio")
    for (name, ratio), row in found.items():
        others = [_of_best(row, policy) for policy in ("adasync", "rate", "dbw", "full")]
        cells = ["{:.2f}", "{}", "{:.2f}", "{:.1f}", *["{:.2f}"] * len(others)]
        yield f"| {name} | {' | '.join(cells)} |", [row["spread"], row["best k"], ratio, row["mean k"], *others]
    unequal = [row["full / dynamic"] for row in found.values() if row["spread"] >= 0.3]
    yield (
        "`dynamic` takes {:.2f} of the best k's time in the median, and waiting for all {:.1f} to {:.1f} times as long",
        [median(row["ratio"] for row in found.values()), min(unequal), max(unequal)],
    )


def _processes() -> Texts:
    texts = (
        "{:.1f} s, waiting for all {:.1f} s ({:.1f} to {:.1f} times as long) and k = 3, known beforehand, {:.1f} s.",
        "for all: {:.1f} s against {:.1f} s ({:.1f} to {:.1f} times) and {:.1f} s.",
    )
    for text, row in zip(texts, rows("backup_workers_processes", "processes").values(), strict=True):
        spread = map(float, row["least and most"].split(" to "))
        yield text, [row["dynamic, s"], row["full, s"], *spread, row["k=3, s"]]


def _bell() -> Texts:
    found = rows("bell", "failures", "quorum")
    told = {"none": "never", "1 h": "once an hour", "10 min": "every ten minutes"}
    policies = ("bell", "full", "static 6", "full, each step")
    for failures, words in told.items():
        possible = [found[failures, policy]["of what is possible"] for policy in policies]
        yield f"| {words} | {' | '.join(['{:.2f}'] * len(policies))} |", possible
    yield "ends with in {:.2f} of its time where nobody fails", [1 / found["none", "bell"]["speed-up"]]
    yield "without local steps that loss comes {:.1f} times sooner", [found["none", "full, each step"]["speed-up"]]


PAGES: Mapping[str, Callable[[], Texts]] = {
    "README.md": readme,
    "docs/pages/autohas.md": autohas,
    "docs/pages/compression.md": compression,
    "docs/pages/controller.md": controller,
    "docs/pages/elastic.md": elastic,
    "docs/pages/engine.md": engine,
    "docs/pages/faults.md": faults,
    "docs/pages/federate.md": federate,
    "docs/pages/gallery.md": gallery,
    "docs/pages/gangs.md": gangs,
    "docs/pages/merge.md": merge,
    "docs/pages/overlap.md": overlap,
    "docs/pages/quorums.md": quorums,
    "docs/pages/search.md": search,
    "docs/pages/tracking.md": tracking,
}


def put(page: str, text: str, figures: Sequence[object]) -> str:
    """The page with these figures in this text. Raises ValueError: it is not there, or more than once."""
    parts = Formatter().parse(text)
    pattern = "".join(re.escape(literal) + ("" if field is None else NUMBER) for literal, field, *_ in parts)
    page, found = re.subn(pattern, lambda _: text.format(*figures), page)
    if found != 1:
        raise ValueError(f"docs/measured.py has a text that the page has {found} times: {text}")
    return page


def main(arguments: list[str]) -> int:
    stale = []
    for name, texts in PAGES.items():
        before = page = (ROOT / name).read_text(encoding="utf-8")
        for text, figures in texts():
            page = put(page, text, figures)
        if page != before:
            stale.append(name)
        if "--check" not in arguments:
            (ROOT / name).write_text(page, encoding="utf-8")
    if stale and "--check" in arguments:
        print(f"{', '.join(stale)}: figures are not those of benchmarks/results; run: make docs", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
