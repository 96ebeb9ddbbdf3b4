"""The searches' part of `first_release_states`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ripieno.orchestrator.engine.spaces.trial_score import WORST
from ripieno.orchestrator.spec import Search

type Data = dict[str, Any]


def convert_trials(search: Search, stored: Data) -> list[Data]:
    """Return the states of a search over trials and of its searcher. They lack the sizes of the splits but one."""
    old = stored["trials"]
    trials = [old["table"]["trials"][str(number)] for number in range(len(old["table"]["trials"]))]
    state = old | {
        "asked": old["phase"] != "init",
        "epochs": sum(trial["epochs"] for trial in trials),
        "computed_s": sum(trial["seconds"] for trial in trials),
        "samples": {"validation": 0, "test": old["test_samples"]},
        "chains": _requeue(old["chains"]),
        "table": _convert_table(old["table"]),
        "confirmation": _convert_confirmation(old["confirmation"]),
        "final": _convert_test(old["test"], old["steps"]),
        "failed": sum(trial["status"] == "failed" for trial in trials),
        "stepped": any(trial["points"] for trial in trials),
    }
    return [state, _convert_searcher(search.method.name, stored["searcher"], trials)]


def convert_autohas(search: Search, stored: Data) -> list[Data]:
    """Return the states of AutoHAS and of its policy."""
    old, policy = stored["autohas"], stored["policy"]
    options = search.autohas
    assert options is not None
    finale = old["finale"]
    selection = {
        "samples": old["samples"] if old["phase"] == "final" else {},
        "confirmation": _convert_confirmation(finale["confirmation"]),
        "table": _convert_table(finale["table"]),
        "steps": finale["steps"],
        "stepped": any(trial["points"] for trial in finale["table"]["trials"].values()),
    }
    if test := finale["test"]:
        weights, arguments = test["model"]
        chosen = [run["weights"] for run in finale["confirmation"]["runs"]].index(weights)
        selection |= {"chosen": chosen, "arguments": arguments, "final": _convert_test(test, finale["steps"])}
    state = old | {"asked": False, "out": {}, "waiting": [], "judged": old["updates"] > 0, "finale": selection}
    moments = {
        str(number): {"steps": steps, "first": first, "second": second}
        for number, steps, first, second in policy["adam"]
    }
    adam = {"learning_rate": options.learning_rate, "beta1": options.momentum, "beta2": 0.999, "moments": moments}
    weighted, weight = policy["average"]
    return [state, policy | {"adam": adam, "average": {"momentum": 0.95, "weighted": weighted, "weight": weight}}]


def _convert_searcher(method: str, old: Data, trials: list[Data]) -> Data:
    configs = [trial["config"] for trial in trials]
    if method == "asha":
        return {
            "brackets": [old["rungs"]],
            "sizes": [len(configs)],
            "configs": configs,
            "members": [0] * len(configs),
            "running": {trial: [rung, WORST] for trial, rung in old["running"].items()},
        }
    if method == "successive_halving":
        return old | {"configs": configs, "waiting": old["waiting"] if old["rung"] else []}
    if method == "pbt":
        return old
    scores = [None if trial["status"] == "running" else trial["score"] for trial in trials]
    return {"configs": configs, "scores": scores, "running": scores.count(None)}


def _convert_table(old: Data) -> Data:
    kept: dict[str, list[Data]] = {}
    for checkpoint in old["kept"]:
        kept.setdefault(str(checkpoint["trial"]), []).append(checkpoint)
    best = min(old["kept"], key=lambda one: (-one["score"], -one["epochs"], one["trial"]), default=None)
    return old | {
        "kept": kept,
        "checkpoints": len(old["kept"]),
        "leader": best["trial"] if best and best["score"] > WORST else -1,
        "early": sum(trial["status"] in ("waiting", "stopped") for trial in old["trials"].values()),
    }


def _convert_confirmation(old: Data) -> Data:
    return old | {"chains": _requeue(old["chains"])}


def _requeue(segments: Mapping[str, Any]) -> Data:
    return {**segments, "ready": [*segments["out"].values(), *segments["ready"]], "out": {}}


def _convert_test(old: Data | None, step: int) -> Data | None:
    """Return the final evaluation, which starts again unless it is complete."""
    if old is None:
        return None
    final, evaluation = {"weights": old["model"][0], "step": step}, old["evaluation"]
    if evaluation is None:
        return final
    parts = evaluation["parts"].values()
    if sum(part["samples"] for part in parts) < evaluation["samples"]:
        return final | {"evaluations": [evaluation | {"asked": 0, "again": [], "out": 0, "parts": {}}]}
    names = next(iter(parts)).keys() - {"samples"}
    means = {
        name: sum(part[name] * part["samples"] for part in parts) / evaluation["samples"] for name in sorted(names)
    }
    return final | {"metrics": {f"test_{name}": mean for name, mean in means.items()}}
