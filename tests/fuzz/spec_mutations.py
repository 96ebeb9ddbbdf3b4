"""Mutations of every verb's example spec."""

from __future__ import annotations

from copy import deepcopy
from pathlib import Path
from random import Random
from typing import Any, NamedTuple, TypeAlias

import yaml

from ripieno.orchestrator.spec.json_schema_lookup import walk_keys
from ripieno.orchestrator.spec.validation_errors import Keys

EXAMPLES = Path(__file__).parents[2] / "examples" / "fashion_mnist"
TASK = "tests.support.invalid_tasks:Good"

Data: TypeAlias = Any

# fmt: off
NUMBERS: tuple[object, ...] = (
    0, -1, 1, 2, 3, True, False, 0.5, -0.0, 1e-9, 5e-324, 1e308, -1e308, float("inf"), float("nan"), 10**9, 10**12,
    2**31, 2**53 + 1, 2**63 - 1, 2**63, -(2**63) - 1, 10**30, 10**400, 1.0000001, 0.9999999,
)
TEXTS: tuple[object, ...] = (
    "", " ", "\0", "a\0b", "\ud800", "\udcff/x", "\x1b[31m", "\u202e", "é" * 300, "x" * 20_000, "../" * 50, "/", ":",
    "/dev/null", "/proc/1/mem", "~", "a/b", "null", "nan", "sgd", "adam", "muon", "lbfgs", "full", "static", "run:",
    "run:\0", "run:x", "search:x/top:0", "search:x/top:99999999999999999999", "search:run", "mlflow:", "a:b",
    "x.safetensors", "tests.support.invalid_tasks:Good", "tests.support.invalid_tasks:Streamed",
    "os:path", "sys:exit", ".:x",
    "a..b:C", "file://\0", "sqlite://", "ftp://x", "://", "%s%n", "{}", "${HOME}", "1e400", "StepLR", "OneCycleLR",
    "SequentialLR", "accuracy", "ensemble", "ties", "[::1]:0", "localhost:99999", "localhost:-1", "OFF", "\u0661\u0662",
    "\ufeff", "💥",
)
# fmt: on


def _nest(levels: int, mapping: bool) -> Data:
    inside: Data = 1
    for _ in range(levels):
        inside = {"a": inside} if mapping else [inside]
    return inside


def draw_invalid_value(random: Random, simple: bool = False) -> Data:
    """Return a value that is invalid or misplaced in a spec. With `simple`, it is not a container."""
    match random.randrange(8 if simple else 12):
        case 0 | 1 | 2 | 3:
            return random.choice(NUMBERS)
        case 4 | 5 | 6:
            return random.choice(TEXTS)
        case 7:
            return random.choice(([], {}, [[]], [{}], {"": 1}, {1: 2}, {None: 1}, [None], {"a": {"b": {}}}))
        case 8:
            return _nest(random.choice((3, 40, 200)), random.random() < 0.5)
        case 9:
            return [draw_invalid_value(random, simple=True) for _ in range(random.choice((1, 2, 5, 300)))]
        case 10:
            return {str(random.choice(TEXTS))[:20]: draw_invalid_value(random, simple=True) for _ in range(3)}
        case _:
            kind = random.choice(("float", "log", "int", "choice", "static", "ema", "rounds", "epochs"))
            return {
                kind: random.choice(
                    (
                        [draw_invalid_value(random, simple=True), draw_invalid_value(random, simple=True)],
                        draw_invalid_value(random, simple=True),
                    )
                )
            }


class Mutant(NamedTuple):
    """The input of validation: a spec as data or as text, and `--set` overrides."""

    given: dict[str, Any] | str
    overrides: tuple[str, ...]


def make_mutant(seed: int) -> Mutant:
    """Return the mutated spec of a seed."""
    random = Random(seed)
    data = deepcopy(random.choice(GOOD))
    for _ in range(random.choice((1, 1, 1, 2, 3, 6))):
        _mutate(random, data)
    overrides = tuple(_draw_override(random) for _ in range(random.choice((0, 0, 0, 1, 2))))
    return Mutant(data, overrides) if random.random() < 0.7 else Mutant(_mutate_text(random, data), overrides)


def _mutate(random: Random, data: dict[str, Any]) -> None:
    keys = [*_list_keys(data, ())]
    at = random.choice(keys)
    if at == ("task",) and random.random() < 0.8:
        return
    inside: Data = data
    for key in at[:-1]:
        inside = inside[key]
    match random.randrange(8):
        case 0:
            del inside[at[-1]]
        case 1:  # a value from another key
            other: Data = data
            for key in random.choice(keys):
                other = other[key]
            inside[at[-1]] = deepcopy(other)
        case 2 if isinstance(inside, dict):
            inside[str(random.choice(TEXTS))[:30]] = inside.pop(at[-1])
        case 3 | 4:
            _insert(random, data)
        case _:
            inside[at[-1]] = draw_invalid_value(random)


def _insert(random: Random, data: dict[str, Any]) -> None:
    """Set a random spec key to a random value, replacing whatever is in the way."""
    keys = random.choice(KEYS)
    inside: Data = data
    for key in keys[:-1]:
        if not isinstance(inside.get(key), dict):
            inside[key] = {}
        inside = inside[key]
    inside[keys[-1]] = draw_invalid_value(random)


def _list_keys(data: Data, above: Keys) -> list[Keys]:
    pairs = data.items() if isinstance(data, dict) else enumerate(data) if isinstance(data, list) else ()
    found: list[Keys] = []
    for key, value in pairs:
        found += [(*above, key), *_list_keys(value, (*above, key))]
    return found


def _draw_override(random: Random) -> str:
    keys = ".".join(str(key) for key in random.choice(KEYS))
    if random.random() < 0.1:
        keys = ".".join([keys] * random.choice((2, 400, 3000)))
    value = draw_invalid_value(random)
    try:
        return f"{keys}={value if random.random() < 0.5 else repr(value)}"[:100_000]
    except RecursionError, ValueError:
        return f"{keys}={'[' * 900}{']' * 900}"


def _mutate_text(random: Random, data: Data) -> str:
    try:
        text = yaml.safe_dump(data, allow_unicode=random.random() < 0.5, default_flow_style=random.random() < 0.2)
    except yaml.YAMLError, RecursionError, ValueError:
        text = "task: x\n"
    for _ in range(random.choice((0, 1, 1, 2, 4))):
        at = random.randrange(len(text) + 1)
        text = text[:at] + random.choice(SNIPPETS) + text[at + random.choice((0, 0, 1, 5)) :]
    return text


# fmt: off
SNIPPETS = (
    "&a ", "*a", "<<: *a\n", "!!python/object:os.system ", "!!binary ", "!!set ", "!!omap ", "!!timestamp 2020-01-01",
    "? ", "- ", ": ", "\n", "\t", "{", "[", "}", "]", "'", '"', "|\n", ">\n", "#", "---\n", "...\n", "%YAML 9\n", "\0",
    "\x85", "0x" + "f" * 6000, "9" * 5000, "[" * 2000, "{a: " * 1500, "- " * 1500, "&b [*b]", "&c {c: *c}", "🙂",
    "\\ud800", '"\\ud800"', '"\\0"', "1e999", ".nan", "!!int 1e5", "!!float x", "!!null x", "!!bool maybe",
    "!<tag:yaml.org,2002:int> z",
    "&d [1, 2, 3, 4, 5, 6, 7, 8, 9, 0]\nx: &e [*d, *d, *d, *d, *d, *d, *d, *d]\ny: &f [*e, *e, *e, *e, *e, *e, *e]\n"
    "z: &g [*f, *f, *f, *f, *f, *f, *f, *f]\nw: [*g, *g, *g, *g, *g, *g, *g, *g]\n",
)
# fmt: on


def _load_examples() -> list[dict[str, Any]]:
    """Return the example specs, with a trivial task."""
    found = []
    for file in sorted(EXAMPLES.glob("*.yaml")):
        text = file.read_text(encoding="utf-8").replace("examples.fashion_mnist.task:FashionMnist", TASK)
        text = text.replace("model.activation: {choice: [relu, gelu, silu, tanh]}", "batch_size: {int: [2, 8]}")
        found.append(yaml.safe_load(text))
    return found


GOOD = _load_examples()
KEYS = [*walk_keys(())]
