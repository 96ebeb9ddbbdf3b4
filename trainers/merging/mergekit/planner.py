"""Translation of a mergekit configuration into a `Plan`."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial, reduce
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import torch

from ripieno.trainers.errors import suggest_name
from ripieno.trainers.merging.errors import ConfigurationInvalid
from ripieno.trainers.merging.io.checkpoint_reader import CONFIG_FILE, open_source, read_model_config
from ripieno.trainers.merging.io.config_files import copy_config_files
from ripieno.trainers.merging.io.huggingface_hub_download import NAME, download_model, resolve_model_path
from ripieno.trainers.merging.merge_plan import Plan
from ripieno.trainers.merging.mergekit.config import (
    NO_EFFECT,
    SUPPORTED,
    Config,
    Input,
    Method,
    Slice,
    read_config,
    resolve_options,
)
from ripieno.trainers.merging.mergekit.methods import weighted_nuslerp
from ripieno.trainers.merging.mergekit.tokenizer import OutputTokenizer
from ripieno.trainers.merging.source_alignment import HEAD, MergeInput, unify_names
from ripieno.trainers.merging.source_model_interface import Header, Source

LAYER = re.compile(r"(?P<stack>(?:.*?\.)?(?:layers?|h|blocks?)\.)(?P<index>\d+)(?P<rest>\..+)")
INPUT_SIDE = re.compile(r"embed(?!_out)|wte|wpe|emb_")
"""Matches tensors that come before the first layer. Other tensors outside the layers come after the last."""

LAYER_COUNT_KEYS = ("num_hidden_layers", "n_layer", "n_layers", "num_layers")
PER_LAYER_KEYS = ("layer_types", "layers_block_type", "no_rope_layers")
"""Endings of the configuration keys that have one value per layer."""


class Placement(NamedTuple):
    """The origin of an output tensor: its slice, its depth in the slice, and its layer's offset (None outside one)."""

    part: Slice
    depth: float
    offset: int | None

    def rename(self, name: str, model: Input) -> str:
        """Return the output tensor's name in one of the slice's models."""
        found = LAYER.fullmatch(name)
        if found is None or self.offset is None or model.layer_range is None:
            return name
        return f"{found['stack']}{model.layer_range[0] + self.offset}{found['rest']}"


def read_mergekit_plan(file: Path, threads: int, note: Callable[[str], None]) -> Plan:
    """Build a plan from a configuration. Models are local paths or else Hugging Face Hub names.

    Args:
        note: Receives a line for each parameter that mergekit accepts, but that has no effect on this method.
    Raises:
        ConfigurationInvalid: The configuration is invalid or unsupported.
        SourceInvalid: A model cannot be read.
    """
    config = read_config(file, note)
    if problems := tuple(dict.fromkeys(_check_config(config, note))):
        raise ConfigurationInvalid(str(file), problems)
    try:
        return _build_plan(config, threads)
    except ValueError as error:
        raise ConfigurationInvalid(str(file), (str(error),)) from error


def _check_config(config: Config, note: Callable[[str], None]) -> Iterator[str]:
    """Yield the problems that show without opening a model."""
    name, slices = config.merge_method, config.slices or []
    if bool(config.models) == bool(slices) or not all(part.sources for part in slices):
        yield "specify either models or slices" if config.models else "the configuration lists no models"
    if config.tokenizer and config.tokenizer_source:
        yield "specify either tokenizer or tokenizer_source"
    if any(source.layer_range for source in config.models or ()):
        yield "layer_range is allowed only in `slices[].sources`, not in `models`"
    for ranges in ([source.layer_range for source in part.sources] for part in slices):
        if None in ranges or len({span[1] - span[0] for span in ranges if span}) > 1:
            yield f"each source of a slice needs a layer_range with the same number of layers, but got {ranges}"
    if name not in SUPPORTED:
        yield f"merge_method {name!r} is not supported{suggest_name(name, tuple(SUPPORTED))}"
        return
    method = SUPPORTED[name]
    if method.method.needs_base and not (config.base_model or (slices and all(part.base_model for part in slices))):
        yield f"{name} needs a base_model"
    inputs = [*(config.models or ()), *(source for part in slices for source in part.sources)]
    scopes = [(source.parameters, True) for source in inputs] + [(source.parameters, False) for source in slices]
    known = {key for other in SUPPORTED.values() for key in (*other.per_model, *other.shared)}
    notes: dict[str, None] = {}
    for parameters, is_per_model in [*scopes, (config.parameters, False)]:
        for key, value in (parameters or {}).items():
            if key in NO_EFFECT:
                if value not in NO_EFFECT[key]:
                    yield f"parameter {key!r} is {value!r}, which is not supported"
            elif key not in known:
                yield f"unknown parameter {key!r}{suggest_name(key, (*method.per_model, *method.shared))}"
            elif key not in method.per_model and (is_per_model or key not in method.shared):
                where = "when set per model; set it for the whole merge" if key in method.shared else f"on {name}"
                notes[f"parameter {key!r} has no effect {where}"] = None
    for line in notes:
        note(line)


def _build_plan(config: Config, threads: int) -> Plan:
    method = SUPPORTED[config.merge_method]
    if config.merge_method == "nuslerp" and config.base_model:
        method = method._replace(method=weighted_nuslerp)
    if config.merge_method == "multislerp" and config.base_model:
        method = method._replace(method=replace(method.method, needs_base=True))
    slices = [_order_sources(part, config, method) for part in config.slices or [Slice(config.models or [])]]
    if len(counts := {len(part.sources) for part in slices}) > 1:
        raise ValueError(f"all slices need the same number of sources, but they have {sorted(counts)}")
    first = int(method.method.needs_base)
    method.method.require_sources(len(slices[0].sources) - first, with_base=True)

    base_name = str(config.base_model or slices[0].sources[0].model)
    base = _open_model(base_name, None)
    names = dict.fromkeys(str(source.model) for part in slices for source in part.sources)
    models = {name: base if name == base_name else _open_model(name, base) for name in names}
    models = {base_name: base, **models} if config.base_model else models
    folders = {name: _find_folder(model) for name, model in models.items()}
    originals, models = [base, *models.values()], unify_names(models, folders)
    tokenizer = OutputTokenizer(config, models, folders, _locate)

    placements = [_place_tensors(slices, slot, models) for slot in range(len(slices[0].sources))]
    options = {}
    for name, place in placements[first].items():
        named = [(source, place.rename(name, source)) for source in place.part.sources[first:]]
        options[name] = resolve_options(method, named, [place.part.parameters, config.parameters], name, place.depth)
    dtype = getattr(torch, config.dtype) if config.dtype else None
    inputs = [_build_input(slot, places, models, tokenizer, dtype) for slot, places in enumerate(placements)]
    return Plan(
        method.method,
        msgspec.to_builtins(config),
        tuple(inputs[first:]),
        inputs[0] if first else None,
        threads,
        options,
        dtype=getattr(torch, config.out_dtype) if config.out_dtype else None,
        write_configs=partial(_write_configs, config, originals, tokenizer, HEAD in inputs[first].headers),
    )


def _order_sources(part: Slice, config: Config, method: Method) -> Slice:
    """Put a slice's base first. A base that is not listed is added to `models`, and wherever the method needs one."""
    base = str(part.base_model or config.base_model or "")
    listed = [source for source in part.sources if str(source.model) == base][:1]
    if not listed and base and (config.models or method.method.needs_base):
        listed = [Input(base, layer_range=part.sources[0].layer_range)]
    others = [source for source in part.sources if not any(source is other for other in listed)]
    return Slice([*listed, *others], parameters=part.parameters)


def _place_tensors(slices: Sequence[Slice], slot: int, models: Mapping[str, Source]) -> dict[str, Placement]:
    """Return the output tensors that the slices' sources at index `slot` provide."""
    if slices[0].sources[slot].layer_range is None:
        names = models[str(slices[0].sources[slot].model)].headers
        counts, places = _count_layers(names), {}
        for name in names:
            found = LAYER.fullmatch(name)
            depth = _get_depth(int(found["index"]), counts[found["stack"]]) if found else 0.0
            places[name] = Placement(slices[0], depth, None)
        return places
    places, layers = {}, 0
    for part in slices:
        model, (start, end) = part.sources[slot].model, part.sources[slot].layer_range or (0, 0)
        counts = _count_layers(models[str(model)].headers)
        if len(counts) != 1:
            raise ValueError(
                f"`slices` needs a model with one numbered list of layers, but {model} has {len(counts)} such lists; "
                "use `models` instead"
            )
        if not 0 <= start < end <= (count := max(counts.values())):
            raise ValueError(
                f"layer_range of {model} is {[start, end]}, but must be a non-empty range within the model's layers "
                f"[0, {count}]"
            )
        for name in models[str(model)].headers:
            if (found := LAYER.fullmatch(name)) is None:
                if part is (slices[0] if INPUT_SIDE.search(name) else slices[-1]):
                    places[name] = Placement(part, 0.0, None)
            elif 0 <= (offset := int(found["index"]) - start) < end - start:
                output = f"{found['stack']}{layers + offset}{found['rest']}"
                places[output] = Placement(part, _get_depth(offset, end - start), offset)
        layers += end - start
    return places


def _count_layers(names: Mapping[str, Header]) -> dict[str, int]:
    """Return the number of layers in each stack, such as an encoder and a decoder."""
    counts: dict[str, int] = {}
    for found in filter(None, map(LAYER.fullmatch, names)):
        counts[found["stack"]] = max(counts.get(found["stack"], 0), int(found["index"]) + 1)
    return counts


def _get_depth(index: int, count: int) -> float:
    return index / (count - 1) if count > 1 else 1.0


def _build_input(
    slot: int,
    places: Mapping[str, Placement],
    models: Mapping[str, Source],
    tokenizer: OutputTokenizer,
    dtype: torch.dtype | None,
) -> MergeInput:
    """Build one input of the merge. Without `dtype`, each tensor gets the widest dtype of its versions."""
    headers, loaders, used = {}, {}, {}
    for name, place in places.items():
        versions = [(str(source.model), place.rename(name, source)) for source in place.part.sources]
        dtypes = [header.dtype for model, key in versions if (header := models[model].headers.get(key))]
        model, key = versions[slot]
        header, loaders[name] = tokenizer.align(model, key, [other for other, _ in versions])
        headers[name], used[model] = header.cast(dtype or reduce(torch.promote_types, dtypes)), models[model]
    files = tuple(dict.fromkeys(file for source in used.values() for file in source.files))
    return MergeInput(", ".join(used), headers, files, loaders, tokenizer.aligns)


def _write_configs(
    config: Config, models: Sequence[Source], tokenizer: OutputTokenizer, has_head: bool, folder: Path
) -> Sequence[str]:
    """Write the base's configuration, updated to match the output, and the chosen tokenizer."""
    before = set(folder.iterdir())
    copy_config_files(models, folder)
    original = read_model_config(folder)
    updated: dict[str, Any] = json.loads(json.dumps(original))
    tokenizer.write(folder, updated)
    if has_head and any(read_model_config(_find_folder(model)).get("tie_word_embeddings") is False for model in models):
        updated["tie_word_embeddings"] = False
    if dtype := config.out_dtype or config.dtype:
        updated |= dict.fromkeys([key for key in ("dtype", "torch_dtype") if key in updated] or ["dtype"], dtype)
    if config.slices:
        layers = [index for part in config.slices for index in range(*part.sources[0].layer_range or (0, 0))]
        text = updated.get("text_config") or updated
        for key, value in text.items():
            if key in LAYER_COUNT_KEYS:
                text[key] = len(layers)
            elif key.endswith(PER_LAYER_KEYS) and isinstance(value, list) and len(value) > max(layers):
                text[key] = [value[index] for index in layers]
    if original and updated != original:
        (folder / CONFIG_FILE).write_text(json.dumps(updated, indent=2), encoding="utf-8")
    return sorted(path.name for path in set(folder.iterdir()) - before)


def _open_model(reference: str, base: Source | None) -> Source:
    """Open MODEL or MODEL+ADAPTER. A bare adapter is applied to `base`."""
    model, _, adapter = reference.partition("+")
    source = open_source(model, _locate(model), base)
    return open_source(reference, _locate(adapter), source) if adapter else source


def _locate(model: str) -> Path:
    is_on_hub = NAME.fullmatch(model) and not Path(model).exists()
    return download_model(model, model) if is_on_hub else resolve_model_path(model)


def _find_folder(model: Source) -> Path:
    """Return the folder of a model's configuration. For an adapter this is the base's."""
    return model.files[-1].parent
