"""The translation of a Weights & Biases sweep configuration into a search over a command."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from math import exp
from typing import Any

from ripieno.orchestrator.spec.validation_errors import Keys, format_keys, format_value

KEYS = ("program", "command", "method", "metric", "parameters", "early_terminate", "run_cap", "project")
COMMENTS = ("name", "description")
METHODS = {"grid": "grid", "random": "random", "bayes": "tpe"}
GOALS = {"minimize": "min", "maximize": "max"}
STYLES = {"${args}": "options", "${args_no_boolean_flags}": "flags", "${args_no_hyphens}": "hydra"}
RANGES = {"uniform": "float", "int_uniform": "int", "log_uniform_values": "log", "log_uniform": "log", "q_uniform": ""}
MAX_GRID_VALUES = 1000

LOCATIONS = {"space": "parameters", "trials": "run_cap", "command": "command", "metric": "metric", "method": "method"}
"""The sweep's key from which each key of `search` comes."""


def is_sweep(data: Mapping[str, Any]) -> bool:
    return "parameters" in data and "task" not in data and not data.keys().isdisjoint(("program", "command", "metric"))


class SweepReader:
    """Translates one sweep.

    Attributes:
        spec: The data of a spec. It is incomplete if there are problems.
        problems: The path of each unsupported or invalid key, with a message.
    """

    def __init__(self, sweep: Mapping[str, Any]) -> None:
        self.problems: list[tuple[Keys, str]] = []
        self._read_mapping(sweep, (), (*KEYS, *COMMENTS))
        metric = self._read_mapping(sweep.get("metric"), ("metric",), ("name", "goal"))
        self._method = self._look_up(sweep.get("method"), ("method",), METHODS)
        command, self._style = self._read_command(sweep)
        search = {
            "command": command,
            "argument_style": self._style,
            "workers": 1,
            "metric": metric.get("name"),
            "mode": self._look_up(metric.get("goal", "minimize"), ("metric", "goal"), GOALS),
            "method": self._read_method(sweep.get("early_terminate")),
            "space": dict(self._read_parameters(sweep["parameters"], ("parameters",))),
            **({"trials": sweep["run_cap"]} if "run_cap" in sweep else {}),
        }
        self.spec = {"search": search, **({"tracking": {"experiment": sweep["project"]}} if "project" in sweep else {})}

    def _reject(self, keys: Keys, why: str) -> None:
        self.problems.append((keys, f"{format_keys(keys)}: {why}"))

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

    def _read_command(self, sweep: Mapping[str, Any]) -> tuple[list[str], str | None]:
        words = sweep.get("command", ["${env}", "${interpreter}", "${program}", "${args}"])
        words = [*map(str, words)] if isinstance(words, list) else []
        macros = {"${env}": "env", "${interpreter}": "python", "${program}": str(sweep.get("program"))}
        if "${program}" in words and not sweep.get("program"):
            self._reject(("program",), "is missing. Name the script, such as train.py.")
        for number, word in enumerate(words):
            if "${" in word and word not in (*macros, *STYLES):
                self._reject(
                    ("command", number), f"Ripieno does not support {word}. Use {', '.join([*macros, *STYLES])}."
                )
        styles = [STYLES[word] for word in words if word in STYLES]
        if len(styles) != 1 or words[-1] not in STYLES:
            self._reject(("command",), f"must be a list that ends with one of {', '.join(STYLES)}.")
        return [macros.get(word, word) for word in words if word not in STYLES], next(iter(styles), None)

    def _read_method(self, early: Any) -> Any:
        if early is None:
            return {"grid": {"values": MAX_GRID_VALUES}} if self._method == "grid" else self._method
        keys = ("early_terminate",)
        early = self._read_mapping(early, keys, ("type", "min_iter", "max_iter", "s", "eta"))
        self._look_up(early.get("type"), (*keys, "type"), {"hyperband": "asha"})
        if self._method == "grid":
            self._reject(keys, "is not supported with method grid. Remove it, or use random or bayes.")
        with suppress(KeyError, TypeError, ValueError, ArithmeticError):
            eta = float(early.get("eta", 3))
            first = early.get("min_iter") or early["max_iter"] / eta ** early["s"]
            return {"asha": {"eta": eta, "first": first, "propose": "tpe" if self._method == "tpe" else "evenly"}}
        return self._reject(keys, "needs the number min_iter, or the numbers max_iter and s.")

    def _read_parameters(self, parameters: Any, above: Keys) -> Iterator[tuple[str, Any]]:
        for name, given in self._read_mapping(parameters, above).items():
            keys = (*above, name)
            if isinstance(given, Mapping) and "parameters" in given:
                self._read_mapping(given, keys, ("parameters",))
                yield from self._read_parameters(given["parameters"], (*keys, "parameters"))
            elif isinstance(given, Mapping):
                read = self._read_choice if "value" in given or "values" in given else self._read_range
                yield ".".join(map(str, keys[1::2])), read(given, keys)
            else:
                self._read_mapping(given, keys)

    def _read_choice(self, given: Mapping[str, Any], keys: Keys) -> Any:
        key, kind = ("values", "categorical") if "values" in given else ("value", "constant")
        self._read_mapping(given, keys, (key, "distribution"))
        self._look_up(given.get("distribution", kind), (*keys, "distribution"), {kind: kind})
        values = given[key] if key == "values" else [given[key]]
        if isinstance(values, list) and self._style != "hydra":  # W&B's agent passes True, False and None
            as_text = (type(None), *([bool] if self._style == "options" else []))
            values = [str(value) if isinstance(value, as_text) else value for value in values]
        return {"choice": values}

    def _read_range(self, given: Mapping[str, Any], keys: Keys) -> Any:
        ends: list[Any] = [given.get("min"), given.get("max")]
        name = given.get("distribution", "int_uniform" if all(type(end) is int for end in ends) else "uniform")
        if (kind := self._look_up(name, (*keys, "distribution"), RANGES)) is None:
            return None
        self._read_mapping(given, keys, ("distribution", "min", "max", *(() if kind else ("q",))))
        with suppress(TypeError, ValueError, ArithmeticError):
            low, high = map(float, ends)
            if self._method == "grid" and kind and (kind != "int" or high - low >= MAX_GRID_VALUES):
                self._reject(keys, "has too many values for method grid. List them under `values`.")
            if kind:
                return {kind: [exp(low), exp(high)] if name == "log_uniform" else [low, high]}
            step = given.get("q", 1)
            if len(multiples := range(round(low / step), round(high / step) + 1)) > MAX_GRID_VALUES:
                return self._reject((*keys, "q"), f"gives more than {MAX_GRID_VALUES:,} values. Raise it.")
            return {"choice": [round(multiple * step, 12) for multiple in multiples]}
        return self._reject(keys, "needs `value`, `values`, or the numbers `min` and `max`.")
