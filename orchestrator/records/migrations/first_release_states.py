"""The conversion of the first release's (06598dc) states into those of format 1.

Its work items had other parameters, so none is kept. The core is new, and each strategy is taken back to the moment
before it requested the work that was in flight.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import ceil
from typing import Any

from ripieno.orchestrator.engine.core.messages import Ref
from ripieno.orchestrator.engine.storage.file_store import Storage
from ripieno.orchestrator.engine.storage.run_folder import RunFolder, locate_part
from ripieno.orchestrator.records.migrations.first_release_searches import convert_autohas, convert_trials
from ripieno.orchestrator.spec import Merge, Spec, Train

type Data = dict[str, Any]

UNBOUNDED = 1 << 62


def convert_first_state(spec: Spec, stored: Data) -> list[Any]:
    """Return the states of the core and the strategy."""
    old = stored["strategy"]
    strategy: Any
    if spec.train:
        strategy = _convert_training(spec.train, old)
    elif spec.merge:
        strategy = _convert_merge(spec.merge, old)
    elif spec.search:
        strategy = convert_autohas(spec.search, old) if "autohas" in old else convert_trials(spec.search, old)
    else:
        strategy = _convert_buffered(old) if "buffer" in old else _convert_rounds(old)
    return [build_idle_core(spec, stored["now_s"], stored["wakes"]), strategy]


def build_idle_core(spec: Spec, now_s: float, batches: int) -> Data:
    """Return the state of a core without workers and work."""
    section, patience_s = spec.section, spec.times.patience_s
    return {
        "seed": spec.seed,
        "min_workers": section.min_worker_count,
        "expected": section.initial_worker_count,
        "patience_s": patience_s,
        "patience_ends_s": now_s + patience_s,
        "troubles": {"independent": section.independent},
        "wakes": batches,
        "now_s": now_s,
    }


def _convert_training(train: Train, old: Data) -> Data:
    if old["phase"] == "init":
        return {"next_id": old["next_id"]}
    best = old["best"]
    state: Data = old | {
        "asked_aside": old["phase"] in ("test", "done"),
        "asked": {},
        "published": True,
        "blocks": _convert_blocks(train, old["blocks"], old["samples"]["train"]),
        "gradients": [one | {"weight": one["samples"], "steps": train.local_steps} for one in old["gradients"]],
        "failures": {},
        "losses": {},
        "knees": {} if old["phase"] == "range" else old["knees"],
        "batches": {"worth": float(old["step"]), "surplus": 0.0},
        "evaluation": _restart_evaluation(old["evaluation"]),
        "best": best | {"bar": best["value"]},
    }
    blocks = state["blocks"]
    state["evaluating_epoch"] = blocks["used"] / blocks["per_epoch"]
    best_epoch = state["evaluating_epoch"] * best["step"] / max(1, old["step"])  # it recorded only the step
    state["best_version"] = {"weights": best["weights"], "step": best["step"], "epoch": best_epoch}
    if old["phase"] == "test" and state["evaluation"]["split"] == "validation":
        state["phase"] = "choice"
    elif old["phase"] in ("test", "done"):
        weights = (train.early_stopping and best["weights"]) or old["average"] or old["weights"]
        evaluations = [state["evaluation"]] if old["phase"] == "test" else []
        state |= {"evaluation": None, "final": {"weights": weights, "step": old["step"], "evaluations": evaluations}}
    return state


def _convert_blocks(train: Train, old: Data, samples: int) -> Data:
    """Count in batches. A block had the samples of all local steps, and a single last sample was a batch."""
    size, steps = train.batch_size, train.local_steps
    per_epoch = max(1, ceil((samples - 1) / size)) if size > 1 else samples

    def locate(block: int) -> int:
        epoch, number = divmod(block, int(old["per_epoch"]))
        return epoch * per_epoch + min(number * steps, per_epoch)

    unused = [[locate(block), locate(block + 1)] for block in sorted((*old["returned"], *old["out"].values()))]
    used = locate(old["next"]) - sum(end - first for first, end in unused)
    left = [*(span for span in unused if span[0] < span[1]), [locate(old["next"]), UNBOUNDED]]
    return {"per_epoch": per_epoch, "left": left, "used": used, "order": old["order"]}


def _restart_evaluation(old: Data | None) -> Data | None:
    return old and {key: old[key] for key in ("split", "step", "weights", "samples", "together")}


def _convert_versions(old: Data) -> Data:
    if old["phase"] == "begin":
        return {}
    return old | {"evaluation": _restart_evaluation(old["evaluation"]) if old["phase"] == "open" else None}


def _convert_rounds(old: Data) -> Data:
    requested = old["asked"] if old["sent"] else {}
    restarted = {"asked": requested, "out": {}, "combining": False}
    return old | restarted | {"versions": _convert_versions(old["versions"]), "sent": [*map(_weigh, old["sent"])]}


def _weigh(update: Data) -> Data:
    return update | {"metrics": update["metrics"] | {"weight": update["metrics"]["samples"]}}


def _convert_buffered(old: Data) -> Data:
    buffer = map(_weigh, (*old["combining"], *old["buffer"]))
    latest = {update["client"]: update for update in buffer}  # today's buffer has one update of a client at most
    return old | {
        "versions": _convert_versions(old["versions"]),
        "out": {},
        "combining": [],
        "buffer": [*latest.values()],
        "busy": dict.fromkeys(latest),
    }


def _convert_merge(merge: Merge, old: Data) -> Data:
    """Keep the trained parents. Before the test, the candidates are merged and scored again."""
    sources = old["sources"]
    state = {"phase": old["phase"], "next_id": old["next_id"], "round": old["round"], "sources": sources}
    if old["phase"] == "sources":
        return state
    recipes = [name for name, _ in merge.grid]
    places = iter(place for place, name in enumerate(recipes) if name != "greedy_soup")
    candidates = [
        entry | {"place": recipes.index("greedy_soup") if entry["recipe"] == "greedy_soup" else next(places)}
        for entry in old["candidates"]
    ]
    if old["phase"] == "candidates":
        candidates = [
            _forget_results(entry) | {"weights": ""} for entry in candidates if entry["recipe"] != "greedy_soup"
        ]
        sources["entries"] = [*map(_forget_results, sources["entries"])]
        pending = [f"candidate.{number}" for number in range(len(candidates))]
        pending += [f"source.{number}" for number in range(len(sources["entries"]))]
        return state | {"candidates": candidates, "wanted": len(candidates), "todo": pending}
    for entry in (*sources["entries"], *candidates):
        entry["evaluation"] = None
    chosen = {key: old[key] for key in ("chosen", "best_source", "soup")}
    pending = [f"candidate.{old['chosen']}", f"source.{old['best_source']}"] if old["phase"] == "test" else []
    return state | chosen | {"candidates": candidates, "todo": pending}


def _forget_results(entry: Mapping[str, Any]) -> Data:
    return {**entry, "asked": False, "evaluation": None, "metrics": {}, "predicting": False, "predictions": ""}


def find_checksums(files: RunFolder, storage: str | None) -> dict[Ref, str]:
    """Return the checksums of the stored values, which the first release recorded only in their file names."""
    names = (name for part in ("values", "kept") for name in Storage(locate_part(part, storage, files)).names())
    parts = (name.removesuffix(".safetensors").rpartition(".") for name in names)
    return {Ref(ref): checksum for ref, _, checksum in parts}
