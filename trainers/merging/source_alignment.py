"""Alignment of a merge's models with each other: their tensor names, and the order of their classes."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial, reduce
from importlib import import_module
from pathlib import Path

import torch
from torch import Tensor

from ripieno.trainers.merging.errors import SourceInvalid
from ripieno.trainers.merging.io.checkpoint_reader import read_model_config
from ripieno.trainers.merging.io.config_files import copy_config_files, read_source_interface
from ripieno.trainers.merging.merge_plan import Plan
from ripieno.trainers.merging.source_model_interface import Header, Source
from ripieno.trainers.model_interface import Difference, find_differences, find_head, find_order

STALE_BUFFER = re.compile(r".*(\.attn\.bias|\.attention\.bias|\.masked_bias|\.inv_freq|\.position_ids)")
"""Matches constants that older versions of transformers saved with the weights."""

EMBEDDING = re.compile(r".*\b(embed_tokens|wte|word_embeddings)\.weight")
HEAD = "lm_head.weight"


@dataclass(frozen=True, slots=True)
class MergeInput:
    """A `Source` whose tensors are renamed, converted or aligned to a vocabulary, and may come from several models."""

    name: str
    headers: Mapping[str, Header]
    files: tuple[Path, ...]
    loaders: Mapping[str, Callable[[], Tensor]]
    is_aligned: bool

    def tensor(self, name: str) -> Tensor:
        return self.loaders[name]().to(self.headers[name].dtype)


def align_plan(plan: Plan, *, keep_heads: bool = False) -> Plan:
    """Give all models of a merge the tensor names and the class order of its first source.

    Args:
        plan: The merge.
        keep_heads: Accept sources with different numbers of classes, whose heads are not merged.

    Returns:
        A plan that reads the aligned models.

    Raises:
        SourceInvalid: A source has other classes or preprocessing than the rest, or its head cannot be identified.
    """
    for error in find_interface_conflicts(plan.sources, keep_heads=keep_heads):
        raise error
    given = [*plan.sources, *([] if plan.base is None else [plan.base])]
    classes = [read_source_interface(model).classes for model in given]
    first = next((number for number, names in enumerate(classes) if names), 0)
    models = [
        _order_classes(model, Difference("classes", names, classes[first]), given[first].name)
        for model, names in zip(align_names(given), classes, strict=True)
    ]
    configs = plan.write_configs or partial(copy_config_files, given)
    return replace(
        plan, sources=tuple(models[: len(plan.sources)]), base=plan.base and models[-1], write_configs=configs
    )


def find_interface_conflicts(sources: Sequence[Source], *, keep_heads: bool = False) -> Iterator[SourceInvalid]:
    """Yield an error for each source whose classes or preprocessing differ from an earlier source's.

    A base is not compared, because fine-tuning may change both.
    """
    interfaces = [*map(read_source_interface, sources)]
    for number, source in enumerate(sources):
        conflicts = (
            found.describe("it", repr(sources[peer].name))
            for peer in range(number)
            for found in find_differences(interfaces[number], interfaces[peer])
            if found.subject != "classes"
            or not (found.is_reordering or (keep_heads and len(found.first) != len(found.second)))
        )
        if conflict := next(conflicts, ""):
            yield SourceInvalid(source.name, f"{conflict}. Merge models with the same classes and preprocessing.")


def align_names(models: Sequence[Source]) -> Sequence[Source]:
    """Return transformers models under common tensor names, if they differ only in how they were saved."""

    def agree(models: Sequence[Source]) -> bool:
        return all(model.headers.keys() == models[0].headers.keys() for model in models)

    if agree(models) or not all(model.files for model in models):
        return models
    folders = {str(number): model.files[-1].parent for number, model in enumerate(models)}
    if folder := next((folder for folder in folders.values() if "model_type" in read_model_config(folder)), None):
        for rename in (list, partial(_rename_as_loaded, folder)):
            if agree(unified := [*unify_names(dict(zip(folders, rename(models), strict=True)), folders).values()]):
                return unified
    return models


def _rename_as_loaded(folder: Path, models: Sequence[Source]) -> Sequence[Source]:
    """Apply the renamings that `from_pretrained` applies to this folder's architecture. Reads no tensors."""
    with suppress(Exception):  # without transformers or the architecture, the differing names are reported
        transformers = import_module("transformers")
        config = transformers.AutoConfig.from_pretrained(folder, trust_remote_code=False)
        with torch.device("meta"):
            module = getattr(transformers, config.architectures[0])(config)
        mapping = import_module("transformers.conversion_mapping").get_model_conversion_mapping(module)
        rules, known = [rule for rule in mapping if not getattr(rule, "operations", None)], module.state_dict()

        def rename(name: str) -> str:
            return name if name in known else reduce(lambda key, rule: rule.rename_source_key(key)[0], rules, name)

        return [rename_tensors(model, {rename(name): name for name in model.headers}) for model in models]
    return models


def rename_tensors(model: Source, names: Mapping[str, str]) -> MergeInput:
    """Return a model's tensors under new names. `names` maps those to the stored ones."""
    headers = {name: model.headers[stored] for name, stored in names.items()}
    loaders = {name: partial(model.tensor, stored) for name, stored in names.items()}
    return MergeInput(model.name, headers, model.files, loaders, getattr(model, "is_aligned", False))


def _order_classes(model: Source, classes: Difference, peer: str) -> Source:
    if not (order := find_order(classes.first, classes.second)):
        return model
    if not (head := find_head({name: header.shape for name, header in model.headers.items()}, len(order))):
        fix = "The tensors' shapes do not show which layer is the head; merge in a spec with a `task`."
        raise SourceInvalid(model.name, f"{classes.describe('it', repr(peer))}. {fix}")

    def load(name: str) -> Tensor:
        return model.tensor(name)[order] if name in head else model.tensor(name)

    same = rename_tensors(model, {name: name for name in model.headers})
    return replace(same, loaders={name: partial(load, name) for name in model.headers})


def unify_names(models: Mapping[str, Source], folders: Mapping[str, Path]) -> dict[str, Source]:
    """Hide the differences in how the models were saved: name prefixes, stale buffers and tied heads."""
    reference = next(iter(models.values())).headers
    prefixes = {name.partition(".")[0] for name in reference}
    is_tied = {
        key: read_model_config(folder).get("tie_word_embeddings") is not False for key, folder in folders.items()
    }
    some_lack_head = any(HEAD not in model.headers for model in models.values())
    needs_head = any(HEAD in model.headers and not is_tied[key] for key, model in models.items())
    unified: dict[str, Source] = {}
    for key, model in models.items():
        names = {}
        for name in model.headers:
            spellings = (name, name.partition(".")[2], *(f"{prefix}.{name}" for prefix in sorted(prefixes)))
            names[next((key for key in spellings if key in reference), name)] = name
        embeddings = [name for name in model.headers if EMBEDDING.fullmatch(name)]
        if needs_head and is_tied[key] and len(embeddings) == 1:
            names.setdefault(HEAD, embeddings[0])
        elif some_lack_head and not needs_head:
            names.pop(HEAD, None)
        for name in [name for name in names if STALE_BUFFER.fullmatch(name)]:
            if not all(name in other.headers for other in models.values()):
                del names[name]
        unified[key] = rename_tensors(model, names)
    return unified
