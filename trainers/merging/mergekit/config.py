"""The schema of a mergekit configuration, and the evaluation of its parameters for one tensor."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from math import inf, isfinite
from pathlib import Path
from typing import Any, Literal, NamedTuple, TypeAlias

import msgspec
from msgspec import Struct

from ripieno.trainers.merging.errors import ConfigurationInvalid
from ripieno.trainers.merging.mergekit.methods import (
    arcee_fusion,
    iterated_karcher,
    linear,
    multislerp,
    nearswap,
    task_vectors,
    weighted_slerp,
)
from ripieno.trainers.merging.method_interface import NONE, MergeMethod, Options
from ripieno.trainers.merging.methods import METHODS
from ripieno.trainers.yaml_reader import UnreadableYaml, load_yaml

Parameters: TypeAlias = dict[str, Any] | None
Dtype: TypeAlias = Literal["float16", "bfloat16", "float32", "float64"]


class Section(Struct, forbid_unknown_fields=True):
    """A mapping without unknown keys."""


class ModelPath(Section):
    path: str
    revision: str | None = None

    def __str__(self) -> str:
        return f"{self.path}@{self.revision}" if self.revision else self.path


class LongReference(Section):
    """The mapping form of MODEL@REVISION+ADAPTER."""

    model: str | ModelPath
    lora: str | ModelPath | None = None

    def __str__(self) -> str:
        return f"{self.model}+{self.lora}" if self.lora else str(self.model)


Reference: TypeAlias = str | LongReference


class Input(Section):
    """An entry of `models`, or a source of a slice."""

    model: Reference
    parameters: Parameters = None
    layer_range: tuple[int, int] | None = None


class Slice(Section):
    sources: list[Input]
    base_model: Reference | None = None
    parameters: Parameters = None


class TokenSource(Section):
    kind: Literal["model_token", "zero"]
    model: Reference | None = None
    token: str | None = None
    token_id: int | None = None


class Token(Section):
    """The embedding of a token for models that lack it, or with `force` for all models."""

    source: str | TokenSource | None = None
    force: bool = False


class Tokenizer(Section):
    source: Reference = "union"
    tokens: dict[str, Token] | None = None
    pad_to_multiple_of: int | None = None


class Config(Section):
    merge_method: str
    models: list[Input] | None = None
    slices: list[Slice] | None = None
    base_model: Reference | None = None
    parameters: Parameters = None
    dtype: Dtype | None = None
    out_dtype: Dtype | None = None
    tokenizer_source: Reference | None = None
    tokenizer: Tokenizer | None = None
    chat_template: str | None = None
    name: str | None = None  # a label, which mergekit also only passes through


MISPLACED = {"normalize": "parameters", "int8_mask": "parameters", "pad_to_multiple_of": "tokenizer"}
"""Keys that published configurations have at the top level, where mergekit ignores them, and their right section."""


def read_config(file: Path, note: Callable[[str], None]) -> Config:
    """Read a configuration and check its keys and types. `note` gets ignored keys. Raises ConfigurationInvalid."""
    try:
        data = load_yaml(file, as_pyyaml=True)
        return msgspec.convert(_normalize(data, note) if isinstance(data, dict) else data, Config, strict=False)
    except UnreadableYaml as error:
        raise ConfigurationInvalid(str(file), (f"the file {error}",)) from error
    except msgspec.ValidationError as error:
        problem = str(error).replace("Object contains unknown field", "unsupported key").replace("`$.", "`")
        raise ConfigurationInvalid(
            str(file), (problem.replace("Object missing required field", "missing key"),)
        ) from None


def _normalize(data: dict[str, Any], note: Callable[[str], None]) -> dict[str, Any]:
    """Rewrite other spellings, such as the single module that mergekit writes into model cards."""
    for key, prefix in {"dtype": "torch.", "out_dtype": "torch.", "tokenizer_source": "model:"}.items():
        if isinstance(data.get(key), str):
            data[key] = data[key].removeprefix(prefix)
    for key in sorted(data.keys() & MISPLACED.keys()):
        del data[key]
        note(
            f"{key!r} has no effect at the top level of the configuration (mergekit also ignores it there); it "
            f"belongs under `{MISPLACED[key]}`"
        )
    match data.get("modules"):
        case {"default": dict(module), **others} if not others and not data.keys() & module.keys():
            del data["modules"]
            data |= module
    return data


class Method(NamedTuple):
    """A mergekit merge_method. A default of None marks a required parameter.

    Attributes:
        fixed: Constant options of our method.
        per_model: Per-model parameters and their defaults.
        shared: Other parameters and their defaults.
    """

    method: MergeMethod
    fixed: Options = NONE
    per_model: Options = NONE
    shared: Options = NONE


def _make_sparse(keep: str, *, elect: bool, normalize: bool = False, rescale: bool = False, **extra: float) -> Method:
    shared = {"normalize": normalize, "rescale": rescale, "lambda": 1.0}
    return Method(task_vectors, {"keep": keep, "elect": elect}, {"weight": None, "density": 1.0, **extra}, shared)


SUPPORTED: Mapping[str, Method] = {
    "linear": Method(replace(linear, scales=True), {}, {"weight": None}, {"normalize": True}),
    "passthrough": Method(replace(linear, name="passthrough", most=1, scales=True), {"normalize": False}, {"scale": 1}),
    "slerp": Method(METHODS["slerp"], shared={"t": None}),
    "nuslerp": Method(weighted_slerp, {}, {"weight": None}),
    "multislerp": Method(replace(multislerp, scales=True), {}, {"weight": None}, {"normalize_weights": True}),
    "nearswap": Method(nearswap, shared={"t": None}),
    "arcee_fusion": Method(arcee_fusion),
    "karcher": Method(iterated_karcher, shared={"max_iter": 10, "tol": 1e-5}),
    "model_stock": Method(METHODS["model_stock"], shared={"filter_wise": False}),
    "sce": Method(METHODS["sce"], shared={"select_topk": 1.0}),
    "task_arithmetic": Method(task_vectors, {}, {"weight": None}, {"normalize": False, "lambda": 1.0}),
    "ties": _make_sparse("largest", elect=True, normalize=True),
    "dare_linear": _make_sparse("random", elect=False, rescale=True),
    "dare_ties": _make_sparse("random", elect=True, rescale=True),
    "breadcrumbs": _make_sparse("middle", elect=False, gamma=0.01),
    "breadcrumbs_ties": _make_sparse("middle", elect=True, gamma=0.01),
    "della_linear": _make_sparse("ranked", elect=False, rescale=True, epsilon=0.15),
    "della": _make_sparse("ranked", elect=True, normalize=True, rescale=True, epsilon=0.15),
}

OPTION_NAMES = {"lambda": "strength", "filter_wise": "by_row", "scale": "weight", "normalize_weights": "normalize"}
BOOLEANS = ("normalize", "normalize_weights", "rescale", "filter_wise")
FRACTIONS = ("t", "density", "gamma", "epsilon", "select_topk")
NO_EFFECT = {
    "int8_mask": (True, False),
    "embed_slerp": (True, False),
    "eps": (1e-8, "1e-8"),
    "nuslerp_flatten": (True,),
    "nuslerp_row_wise": (False,),
}
"""Parameters with the values at which they do not change the result. Other values are refused."""


def resolve_options(
    method: Method, inputs: Sequence[tuple[Input, str]], scopes: Sequence[Parameters], tensor: str, depth: float
) -> Options:
    """Return our method's options for one tensor.

    Args:
        inputs: The merged models, each with its own name of the tensor.
        scopes: The slice's parameters, then the global ones.
        depth: Position of the tensor's layer in its slice, from 0 to 1.
    Raises:
        ValueError: A parameter is missing or invalid.
    """

    def resolve(name: str, default: Any, levels: Sequence[Parameters], key: str) -> Any:
        values = (_evaluate(name, (scope or {}).get(name), key, depth) for scope in levels)
        if (value := next((item for item in values if item is not None), default)) is None:
            raise ValueError(f"parameter {name!r} has no value for {key}")
        return value

    options = dict(method.fixed)
    for name, default in method.per_model.items():
        values = [resolve(name, default, [item.parameters, *scopes], key) for item, key in inputs]
        options[OPTION_NAMES.get(name, name)] = values
    for name, default in method.shared.items():
        options[OPTION_NAMES.get(name, name)] = resolve(name, default, scopes, tensor)
    weights, is_slerp = options.get("weight", ()), "slerp" in method.method.name
    if weights and not sum(weights) and (is_slerp or (options["normalize"] and not options.get("elect"))):
        fix = "change a model's `weight`" if is_slerp else "set normalize: false"
        raise ValueError(
            f"the models' merge coefficients (`weight`) for tensor {tensor} are "
            f"{', '.join(f'{weight:g}' for weight in weights)} and sum to 0; {fix}"
        )
    for density, epsilon in zip(options.get("density", ()), options.get("epsilon", ()), strict=False):
        if 0 < density < 1 and not epsilon < min(density, 1 - density):
            raise ValueError(
                f"density {density:g} ± epsilon {epsilon:g} must lie between 0 and 1; lower epsilon for tensor {tensor}"
            )
    return options


def _evaluate(name: str, setting: Any, tensor: str, depth: float) -> Any:
    """Evaluate a scalar, a gradient over layers or a list of filters. Return None if it has no value for the tensor."""
    if setting is None or setting == []:
        return None
    settings = setting if isinstance(setting, list) else [setting]
    if all(isinstance(item, Mapping) for item in settings):
        if invalid := next((item for item in settings if item.keys() - {"filter"} != {"value"}), None):
            raise ValueError(f"parameter {name!r} has the entry {invalid}, but needs {{filter: …, value: …}}")
        matching = (item for item in settings if (item.get("filter") or "*") == "*" or str(item["filter"]) in tensor)
        return next((_evaluate(name, item["value"], tensor, depth) for item in matching), None)
    values = [_convert(name, item, tensor) for item in settings]
    position = depth * (len(values) - 1)
    low, high = values[int(position)], values[min(int(position) + 1, len(values) - 1)]
    return low if name in BOOLEANS else low + position % 1 * (high - low)


def _convert(name: str, value: Any, tensor: str) -> float | bool:
    low, high = (0, 1) if name in FRACTIONS else (-inf, inf)
    with suppress(msgspec.ValidationError):
        if name in BOOLEANS:
            return bool(value) if value in (0, 1) else msgspec.convert(value, bool, strict=False)
        if isfinite(number := msgspec.convert(value, float, strict=False)) and low <= number <= high:
            return number
    expected = "true or false" if name in BOOLEANS else "a number from 0 to 1" if low == 0 else "a finite number"
    raise ValueError(f"parameter {name!r} is {value!r} for {tensor}, but must be {expected}")
