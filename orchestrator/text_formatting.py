"""Formatting of numbers, durations and metrics, and spelling suggestions."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from datetime import timedelta
from difflib import get_close_matches
from math import isclose
from typing import Any

LAST_S = re.compile(r"s\b")


def format_duration(seconds: float) -> str:
    """Format a duration: 4.2 s, 0:02:05, or 3 days, 0:02:05."""
    return f"{seconds:.1f} s" if seconds < 60 else str(timedelta(seconds=round(seconds)))


def format_seconds(value: float) -> str:
    """Format a short duration: 4.7 ms, 120 ms, 1.25 s or 42.1 s."""
    if value < 1:
        return f"{value * 1e3:.{1 if value < 0.01 else 0}f} ms"
    return f"{value:.2f} s" if value < 10 else format_duration(value)


def format_amount(number: float) -> str:
    """Format a quantity: 12,345, 10.17 or 0.0042.

    A value within 0.1% of an integer is rounded, because a last round may overshoot.
    """
    if isclose(number, round(number), rel_tol=1e-3):
        return f"{number:,.0f}"
    return f"{round(number, 2):,}" if number >= 0.1 else f"{number:.2g}"


def format_count(number: float, noun: str) -> str:
    """Format a quantity with its unit, given in the plural: 1 epoch, 2.5 epochs, 1,434 rounds."""
    text = format_amount(number)
    return f"{text}{'' if noun.startswith('%') else ' '}{LAST_S.sub('', noun, count=1) if text == '1' else noun}"


def format_progress(done: float, total: float, noun: str) -> str:
    """Format progress: 0.29 of 5 epochs, 40% predicted or, with the total 0, 12 steps."""
    if noun.startswith("%") or not total:
        return format_count(done, noun)
    return f"{format_amount(done)} of {format_count(total, noun)}"


def format_task(spec: Mapping[str, Any]) -> str:
    """Return the task or objective of a stored spec or, for a command, its program and script: "python train.py"."""
    search = spec.get("search") or {}
    if objective := search.get("objective"):
        return re.sub(r"[^\w.:]", "?", str(objective).rpartition("/")[2].removesuffix(".pkl"))
    if (flower := spec.get("flower")) is not None:
        return re.sub(r"[^\w ./+-]", "?", f"flower {flower.get('project', '.')}")
    if not (command := spec.get("command") or search.get("command")):
        return str(spec.get("task", "?"))
    arguments = [*map(str, command["args"] if isinstance(command, Mapping) else command)]
    is_line = isinstance(command, Mapping) and (command.get("ray") or {}).get("shell")
    program, *rest = " ".join(arguments).split() if is_line else arguments
    words = [program, *[word for word in rest if re.fullmatch(r"[\w./-]+\.[a-z]+", word)][:1]]
    return re.sub(r"[^\w .+-]", "?", " ".join(word.rpartition("/")[2][:40] for word in words))


def format_metric(name: str, value: float) -> str:
    """Format a metric and its value: "test accuracy 0.914", "trials 12,345"."""
    return f"{name.replace('_', ' ')} {format_number(value)}"


def format_number(value: float) -> str:
    """Format a metric's value: 0.914 or 12,345."""
    is_integer = float(value).is_integer() and abs(value) < 1e9
    return f"{value:{',.0f' if is_integer else '.4g'}}"


def format_headline(metrics: Mapping[str, float]) -> str:
    """Format the most important metric; see `rank_metric`."""
    first = min(metrics, key=rank_metric, default=None)
    return "" if first is None else format_metric(first, metrics[first])


def rank_metric(name: str) -> tuple[int, str]:
    """Return a metric's sort key: personal, test, validation, best, then the others, each group alphabetically."""
    split, _, rest = name.partition("_")
    return {"personal": -1, "test": 0, "validation": 1, "best": 2}.get(split, 3), rest


MAX_WORD_LENGTH = 100  # longer words get no spelling suggestion


def did_you_mean(word: str, candidates: Iterable[str]) -> str:
    """Return the end of a sentence: "; did you mean 'dynamic'?", or "." if no candidate is similar."""
    return format_suggestion(find_nearest(word, candidates))


def format_suggestion(nearest: str) -> str:
    """Return the end of a sentence that suggests `nearest`, or "." if it is empty."""
    return f"; did you mean {nearest!r}?" if nearest else "."


def find_nearest(word: str, candidates: Iterable[str]) -> str:
    """Return the most similar candidate, ignoring case, or ""."""
    by_lower = {candidate.lower(): candidate for candidate in candidates}
    matches = get_close_matches(word.lower(), by_lower, n=1) if len(word) <= MAX_WORD_LENGTH else ()
    return by_lower[matches[0]] if matches else ""
