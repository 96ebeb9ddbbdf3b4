"""The translation of a Weights & Biases sweep configuration into a search over a command."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from math import exp
from typing import Any

from ripieno.orchestrator.spec.validation_errors import Keys, format_keys, format_value
from ripieno.orchestrator.text_formatting import did_you_mean

KEYS = ("program", "command", "method", "metric", "parameters", "early_terminate", "run_cap", "project")
WITHOUT_EFFECT = ("name", "description", "entity", "controller", "apiVersion", "kind")
LAUNCH_KEYS = ("job", "scheduler", "image_uri", "docker_image_uri")  # of W&B Launch, which Ripieno does not support
METHODS = {"grid": "grid", "random": "random", "bayes": "tpe"}
GOALS = {"minimize": "min", "maximize": "max"}
ARGUMENT_MACROS = (
    *("${args}", "${args_no_boolean_flags}", "${args_no_equals}", "${args_json}", "${args_json_file}"),
    *("${args_no_hyphens}", "${args_append_hydra}", "${args_override_hydra}"),
)
RANGES = {
    "int_uniform": "int",
    **dict.fromkeys(("uniform", "q_uniform"), "float"),
    **dict.fromkeys(("log_uniform", "log_uniform_values", "q_log_uniform", "q_log_uniform_values"), "log"),
}
MAX_GRID_VALUES = 1000

LOCATIONS = {"space": "parameters", "trials": "run_cap", "command": "command", "metric": "metric", "method": "method"}
"""The sweep's key from which each key of `search` comes."""


def _join_names(keys: Keys) -> str:
    return ".".join(map(str, keys[1::2]))


def is_sweep(data: Mapping[str, Any]) -> bool:
    return "parameters" in data and "task" not in data and not data.keys().isdisjoint(("program", "command", "metric"))


class SweepReader:
    """Translates one sweep.

    Attributes:
        spec: The data of a spec. It is incomplete if there are problems.
        problems: The path of each unsupported or invalid key, with a message.
        warnings: The same for each top-level key that W&B does not know. It runs such a sweep with a warning too.
    """

    def __init__(self, sweep: Mapping[str, Any]) -> None:
        self.problems: list[tuple[Keys, str]] = []
        self.warnings: list[tuple[Keys, str]] = []
        self._options: dict[str, Any] = {"nested": [], "q": {}}  # of `search.wandb`
        self._check_top_level(sweep)
        self._method = self._look_up(sweep.get("method"), ("method",), METHODS)
        search = {
            "command": self._read_command(sweep),
            "workers": 1,
            **self._read_metric(sweep),
            "method": self._read_method(sweep.get("early_terminate")),
            "space": dict(self._read_parameters(sweep["parameters"], ("parameters",))),
            "wandb": self._options,
            **({"trials": sweep["run_cap"]} if "run_cap" in sweep else {}),
        }
        self.spec = {"search": search, **({"tracking": {"experiment": sweep["project"]}} if "project" in sweep else {})}

    def _reject(self, keys: Keys, why: str) -> None:
        self.problems.append((keys, f"{format_keys(keys)}: {why}"))

    def _check_top_level(self, sweep: Mapping[str, Any]) -> None:
        for key in sweep:
            if key in LAUNCH_KEYS:
                self._reject((key,), "Ripieno does not support W&B Launch. Remove this key, and set `program`.")
            elif key not in (*KEYS, *WITHOUT_EFFECT):
                why = f"is not a key of a W&B sweep and has no effect{did_you_mean(str(key), KEYS)}"
                self.warnings.append(((key,), f"{format_keys((key,))}: {why} To set a key of Ripieno, use --set."))

    def _read_mapping(self, value: Any, keys: Keys, allowed: Sequence[str] = ()) -> Mapping[str, Any]:
        if not isinstance(value, Mapping):
            self._reject(keys, f"is {'missing' if value is None else format_value(value)}, but must be a mapping.")
            return {}
        for key in (key for key in value if allowed and key not in allowed):
            self._reject((*keys, key), f"Ripieno does not support this W&B key. Supported: {', '.join(allowed)}.")
        return value

    def _look_up(self, value: Any, keys: Keys, table: Mapping[str, str]) -> str | None:
        if (found := table.get(str(value))) is None:
            self._reject(keys, f"is {'missing' if value is None else format_value(value)}. Use {' or '.join(table)}.")
        return found

    def _read_metric(self, sweep: Mapping[str, Any]) -> dict[str, Any]:
        if sweep.get("metric") is None:
            if self._method == "tpe" or sweep.get("early_terminate"):
                self._reject(("metric",), "is missing, but bayes and early_terminate compare trials. Name a metric.")
            return {}
        metric = self._read_mapping(sweep["metric"], ("metric",), ("name", "goal", "target"))
        self._options["target"] = metric.get("target")
        mode = self._look_up(metric.get("goal", "minimize"), ("metric", "goal"), GOALS)
        return {"metric": metric.get("name"), "mode": mode}

    def _read_command(self, sweep: Mapping[str, Any]) -> list[str]:
        words = sweep.get("command", ["${env}", "${interpreter}", "${program}", "${args}"])
        if not isinstance(words, list) or not words:
            self._reject(("command",), f"is {format_value(words)}, but must be a list of arguments.")
            return []
        macros = {"${env}": "env", "${interpreter}": "python", "${program}": str(sweep.get("program"))}
        if "${program}" in words and not sweep.get("program"):
            self._reject(("program",), "is missing. Name the script, such as train.py.")
        known = [*macros, *ARGUMENT_MACROS]
        for number, word in enumerate(map(str, words)):
            if word.startswith("${") and word.endswith("}") and word not in known and "${envvar:" not in word:
                self._reject(("command", number), f"Ripieno does not support {word}. Use {', '.join(known)}.")
        if words[:2] in (["${env}", "${interpreter}"], ["${env}", "python"]):  # the run is named after its program
            words = words[1:]
        return [macros.get(word, word) for word in map(str, words)]

    def _read_method(self, early: Any) -> Any:
        method = {"grid": {"values": MAX_GRID_VALUES}} if self._method == "grid" else self._method
        if early is None:
            return method
        keys = ("early_terminate",)
        early = self._read_mapping(early, keys, ("type", "min_iter", "max_iter", "s", "eta"))
        self._look_up(early.get("type"), (*keys, "type"), {"hyperband": "asha"})
        with suppress(KeyError, TypeError, ValueError, ArithmeticError):
            eta = float(early.get("eta", 3))
            rungs = {"eta": eta, "first": early.get("min_iter") or early["max_iter"] / eta ** early["s"]}
            if self._method != "grid":
                return {"asha": {**rungs, "propose": "tpe" if self._method == "tpe" else "evenly"}}
            self._options["early_terminate"] = rungs
            return method
        return self._reject(keys, "needs the number min_iter, or the numbers max_iter and s.")

    def _read_parameters(self, parameters: Any, above: Keys) -> Iterator[tuple[str, Any]]:
        for name, given in self._read_mapping(parameters, above).items():
            keys = (*above, name)
            if isinstance(given, Mapping) and "parameters" in given:
                self._read_mapping(given, keys, ("parameters",))
                self._options["nested"].append(_join_names(keys))
                yield from self._read_parameters(given["parameters"], (*keys, "parameters"))
            elif isinstance(given, Mapping):
                read = self._read_choice if "value" in given or "values" in given else self._read_range
                yield _join_names(keys), read(given, keys)
            else:
                self._read_mapping(given, keys)

    def _read_choice(self, given: Mapping[str, Any], keys: Keys) -> Any:
        key, kind = ("values", "categorical") if "values" in given else ("value", "constant")
        self._read_mapping(given, keys, (key, "distribution"))
        self._look_up(given.get("distribution", kind), (*keys, "distribution"), {kind: kind})
        return {"choice": given[key] if key == "values" else [given[key]]}

    def _read_range(self, given: Mapping[str, Any], keys: Keys) -> Any:
        ends: list[Any] = [given.get("min"), given.get("max")]
        name = given.get("distribution", "int_uniform" if all(type(end) is int for end in ends) else "uniform")
        if (kind := self._look_up(name, (*keys, "distribution"), RANGES)) is None:
            return None
        is_rounded = name.startswith("q_")
        self._read_mapping(given, keys, ("distribution", "min", "max", *(("q",) if is_rounded else ())))
        with suppress(TypeError, ValueError, ArithmeticError):
            low, high = map(float, ends)
            step = given.get("q", 1)
            if name == "q_uniform":
                multiples = range(round(low / step), round(high / step) + 1)
                if len(multiples) <= MAX_GRID_VALUES:
                    return {"choice": [round(multiple * step, 12) for multiple in multiples]}
            if self._method == "grid" and (kind != "int" or high - low >= MAX_GRID_VALUES):
                self._reject(keys, "has too many values for method grid. List them under `values`.")
            if is_rounded:
                self._options["q"][_join_names(keys)] = step
            return {kind: [exp(low), exp(high)] if name.endswith("log_uniform") else [low, high]}
        return self._reject(keys, "needs `value`, `values`, or the numbers `min` and `max`.")
