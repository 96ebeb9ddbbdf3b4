"""Specs that a release accepts, derived from its schema. It runs under that release: `python FILE TARGET`.

`checked` has each option alone, and passed the whole check with its dry run. `valid` has every pair of named choices
and seeded combinations of all options, and passed the validation that needs no task.
"""

import json
import logging
import sys
from copy import deepcopy
from itertools import combinations
from pathlib import Path
from random import Random

from doorways import SpecInvalid, check, check_statically

from orchestrator.spec import json_schema

SCHEMA = json_schema()
COMBINATIONS = 1000  # for each base spec
TASK = {"task": "compat_task:Tiny", "tracking": {"enabled": False}}
SPACE = {"optimizer.lr": {"log": [0.01, 0.3]}, "model.width": {"choice": [4, 8]}}
OBJECTIVE = {"workers": 2, "metric": "loss", "epochs": 9, "space": {"x": {"log": [0.1, 10]}}}
BASES = [
    {**TASK, "train": {"workers": 4, "batch_size": 10}},
    {**TASK, "federate": {"workers": 4, "clients": 10, "clients_per_round": 6, "proxy": {"samples": 30}}},
    {**TASK, "search": {"workers": 4, "space": SPACE, "epochs": 9}},
    {**TASK, "merge": {"workers": 2, "parents": {"count": 3}}},
    {**TASK, "compress": {"workers": 2, "start": "model.safetensors"}},
    {**TASK, "predict": {"workers": 2, "start": "model.safetensors", "split": "test"}},
    {"search": {**OBJECTIVE, "objective": "compat_task:bowl"}},
    {"search": {**OBJECTIVE, "command": ["python", "fit.py", "--x={x}"]}},
    {"command": {"args": ["python", "train.py"]}},
]
SECTIONS = {"then", "serve", "environment", "train", "federate", "search", "merge", "compress", "predict", "command"}


def list_options(node, keys=()):
    """Yield (keys, value, is_named_choice) for sample values of each key below a node of the schema."""
    if "$ref" in node:
        node = SCHEMA["$defs"][node["$ref"].rpartition("/")[2]]
    for choice in node.get("anyOf", node.get("oneOf", ())):
        yield from list_options(choice, keys)
    words = node.get("enum", [node["const"]] if "const" in node else [])
    yield from ((keys, word, True) for word in words)
    if not words:
        yield from ((keys, value, False) for value in list_samples(node))
    for name, inner in node.get("properties", {}).items():
        yield from list_options(inner, (*keys, name))
    if isinstance(node.get("items"), dict):
        yield from ((keys, [value], False) for inner, value, _ in list_options(node["items"]) if not inner)


def list_samples(node):
    return {
        "boolean": [True, False],
        "integer": [node.get("minimum", 1), 3],
        "number": [node.get("minimum", 0.01), 0.5, 2],
        "object": [{}],
        "null": [None],
    }.get(str(node.get("type")), [])


def apply_options(base, options):
    spec = deepcopy(base)
    for keys, value, _ in options:
        section = spec
        for key in keys[:-1]:
            if not isinstance(section.get(key), dict):
                section[key] = {}
            section = section[key]
        section[keys[-1]] = deepcopy(value)
    return spec


def is_accepted(validate, spec):
    try:
        validate(deepcopy(spec))
    except SpecInvalid:
        return False
    return True


def generate_specs():
    checked = []
    valid = []
    for base in (base for base in BASES if is_accepted(check_statically, base)):
        others = SECTIONS - base.keys()
        options = [
            option
            for name, node in SCHEMA["properties"].items()
            if name not in others
            for option in list_options(node, (name,))
        ]
        alone = [option for option in options if is_accepted(check_statically, apply_options(base, [option]))]
        singles = [apply_options(base, [option]) for option in alone]
        if "task" in base and is_accepted(check, base):
            checked += [spec for spec in singles if is_accepted(check, spec)]
        random = Random(0)
        choices = [option for option in options if option[2]]
        groups = [*combinations(choices, 2), *(random.sample(alone, random.randint(2, 4)) for _ in range(COMBINATIONS))]
        combined = (apply_options(base, group) for group in groups)
        valid += [*singles, *(spec for spec in combined if is_accepted(check_statically, spec))]
    return {"checked": drop_repeats(checked), "valid": drop_repeats(valid)}


def drop_repeats(specs):
    return list({json.dumps(spec, sort_keys=True): spec for spec in specs}.values())


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    Path(sys.argv[1]).write_text(json.dumps(generate_specs()))
