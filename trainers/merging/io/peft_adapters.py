"""Adapters that peft applies to a transformers model: DoRA, PiSSA, IA3 and whatever else is not plain LoRA."""

from __future__ import annotations

import atexit
import json
import shutil
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from tempfile import mkdtemp
from typing import Any

import torch
from torch import Tensor, nn

from ripieno.trainers.merging.errors import SourceInvalid
from ripieno.trainers.merging.io.lora_adapters import list_special_settings
from ripieno.trainers.merging.source_model_interface import Header, Source

AUTO_CLASSES = {
    "CAUSAL_LM": "AutoModelForCausalLM",
    "SEQ_2_SEQ_LM": "AutoModelForSeq2SeqLM",
    "SEQ_CLS": "AutoModelForSequenceClassification",
    "TOKEN_CLS": "AutoModelForTokenClassification",
    "QUESTION_ANS": "AutoModelForQuestionAnswering",
    "FEATURE_EXTRACTION": "AutoModel",
}
"""The transformers class for each of peft's task types."""

MANUAL_FIX = "apply the adapter with peft yourself, and merge the saved model"


class PeftSource:
    """A transformers model with an adapter merged by peft, under the tensor names and dtypes of the base.

    Args:
        open_folder: Opens the model that peft saved.
    Raises:
        SourceInvalid: peft cannot merge the adapter, or the result has another architecture than the base.
    Cost: loads the base in float32 once per process, and keeps the result in a temporary folder until exit.
    """

    def __init__(
        self, base: Source, adapter: Source, settings: Mapping[str, Any], open_folder: Callable[[Path], Source]
    ) -> None:
        self.base, self.name, self.files = base, adapter.name, (*adapter.files, *base.files)
        causes = [*list_special_settings(settings)] or [
            f"{field}: {settings[field]}"
            for field in ("task_type", "target_modules", "modules_to_save")
            if settings.get(field)
        ]
        try:
            versions = tuple(file.stat().st_mtime_ns for file in self.files)
            folder, prefix, ties = _merge(base.files[0].parent, adapter.files[0].parent, json.dumps(settings), versions)
            self._merged = open_folder(folder)
            self._names = _match_names(base.headers, self._merged.headers, prefix, ties)
        except ImportError as error:
            problem = f"needs peft and transformers ({error}): pip install peft"
            raise SourceInvalid(self.name, f"the adapter ({', '.join(causes)}) {problem}") from error
        except Exception as error:  # peft and transformers raise many types
            problem = " ".join(str(error).split())[:500].rstrip(".")
            raise SourceInvalid(self.name, f"the adapter ({', '.join(causes)}) cannot be merged: {problem}") from error

    @property
    def headers(self) -> Mapping[str, Header]:
        return self.base.headers

    def tensor(self, name: str) -> Tensor:
        if name not in self._names:  # a tensor that the model class does not load
            return self.base.tensor(name)
        return self._merged.tensor(self._names[name]).to(self.headers[name].dtype)


def _match_names(
    base: Mapping[str, Header], merged: Mapping[str, Header], prefix: str, ties: Sequence[Sequence[str]]
) -> dict[str, str]:
    """Map the base's tensor names to the merged model's. Raises ValueError if the merged model has other tensors."""
    names: dict[str, str] = {}
    for name, header in merged.items():
        aliases = next((group for group in ties if name in group), [name])
        spellings = (key for alias in aliases for key in (alias, alias.removeprefix(prefix), prefix + alias))
        found = [key for key in spellings if key in base and base[key].shape == header.shape]
        if not found:
            raise ValueError(f"the base has no tensor {name!r} of shape {list(header.shape)}; {MANUAL_FIX}")
        names |= dict.fromkeys(found, name)
    return names


@cache
def _merge(
    base: Path, adapter: Path, settings_json: str, versions: tuple[int, ...]
) -> tuple[Path, str, Sequence[Sequence[str]]]:
    """Save the merged model. Return its folder, its base model prefix and its groups of tied tensor names."""
    import peft
    import transformers

    settings = json.loads(settings_json)
    if settings.get("init_lora_weights") == "lora_ga":
        raise ValueError(
            "LoRA-GA changed the base model during training; save the adapter with peft's "
            "path_initial_model_for_weight_conversion"
        )
    if settings.get("layer_replication"):
        raise ValueError(
            f"the adapter sets layer_replication, so its layers do not match those of the base model; {MANUAL_FIX}"
        )
    class_name = (
        (settings.get("auto_mapping") or {}).get("base_model_class")
        or AUTO_CLASSES.get(settings.get("task_type"))
        or (json.loads((base / "config.json").read_bytes()).get("architectures") or ["AutoModel"])[0]
    )
    with _quiet_transformers(), warnings.catch_warnings(action="ignore"), torch.random.fork_rng(devices=[]):
        warnings.filterwarnings("error", "Unexpected keyword arguments")  # fields that this peft version would ignore
        torch.manual_seed(0)  # for pissa_niter's randomized SVD
        model = getattr(transformers, class_name).from_pretrained(base, dtype=torch.float32)
        ties = _find_ties(model)
        adapted = peft.PeftModel.from_pretrained(model, adapter, torch_device="cpu")
        if not hasattr(adapted.base_model, "merge_and_unload"):
            raise ValueError(
                "this type of adapter does not change the model's weights, so it cannot be merged; "
                "remove it from the sources"
            )
        loaded = adapted.load_adapter(str(adapter), "default", torch_device="cpu")
        if mismatched := [*loaded.missing_keys, *loaded.unexpected_keys]:
            raise ValueError(
                f"the adapter's tensor {mismatched[0]!r} does not match {class_name}; set `base` to the model "
                "that the adapter was trained on"
            )
        _untie(adapted)
        model = adapted.merge_and_unload()
        tensors = model.state_dict()
        for first, *others in ties:
            if other := next((name for name in others if not torch.equal(tensors[first], tensors[name])), None):
                raise ValueError(
                    f"the adapter makes {first} and {other} differ, but they are tied in the base model; train with "
                    "ensure_weight_tying=True, or use a base saved with tie_word_embeddings=False"
                )
        folder = Path(mkdtemp(prefix="ripieno-adapter-"))
        atexit.register(shutil.rmtree, folder, ignore_errors=True)
        model.save_pretrained(folder)
    return folder, f"{model.base_model_prefix}.", ties


def _find_ties(model: nn.Module) -> list[list[str]]:
    groups: dict[int, list[str]] = {}
    for name, parameter in model.named_parameters(remove_duplicate=False):
        groups.setdefault(id(parameter), []).append(name)
    return [names for names in groups.values() if len(names) > 1]


def _untie(model: nn.Module) -> None:
    """Give every module its own parameters, so that merging into one does not change another."""
    seen = set()
    for module in model.modules():
        for name, parameter in list(module.named_parameters(recurse=False)):
            if id(parameter) in seen:
                setattr(module, name, nn.Parameter(parameter.detach().clone()))
            seen.add(id(parameter))


@contextmanager
def _quiet_transformers() -> Iterator[None]:
    """Hide the progress bars and load reports of transformers."""
    from transformers.utils import logging

    log: Any = logging
    verbosity, bars = log.get_verbosity(), log.is_progress_bar_enabled()
    log.set_verbosity_error()
    log.disable_progress_bar()
    try:
        yield
    finally:
        log.set_verbosity(verbosity)
        if bars:
            log.enable_progress_bar()
