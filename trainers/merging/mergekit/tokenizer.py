"""The tokenizer and chat template of a mergekit merge, and the alignment of embeddings to that tokenizer."""

from __future__ import annotations

import json
import re
import shutil
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from ripieno.trainers.merging.io.checkpoint_reader import read_model_config
from ripieno.trainers.merging.mergekit.config import Config, Token, Tokenizer, TokenSource
from ripieno.trainers.merging.source_model_interface import Header, Source

VOCABULARY_FILES = ("tokenizer.json", "tokenizer.model", "spiece.model", "vocab.json", "vocab.txt")
SETTINGS, TEMPLATE, GENERATION = "tokenizer_config.json", "chat_template.jinja", "generation_config.json"
TOKENIZER_FILES = (
    *(*VOCABULARY_FILES, SETTINGS, TEMPLATE),
    *("merges.txt", "added_tokens.json", "special_tokens_map.json", "chat_template.json"),
)
NOT_BY_TOKEN = re.compile(r"\.\d+\.|position|wpe|token_type|[nN]orm|ln_f")
"""Matches tensors that are not indexed by token, even if their length equals the vocabulary size."""

CHAT_TEMPLATES = {
    "chatml": (
        "{% for turn in messages %}<|im_start|>{{ turn.role }}\n{{ turn.content }}<|im_end|>\n{% endfor %}"
        "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
    ),
    "llama3": (
        "{{ bos_token }}{% for turn in messages %}<|start_header_id|>{{ turn.role }}<|end_header_id|>\n\n"
        "{{ turn.content | trim }}<|eot_id|>{% endfor %}"
        "{% if add_generation_prompt %}<|start_header_id|>assistant<|end_header_id|>\n\n{% endif %}"
    ),
}


class OutputTokenizer:
    """The tokenizer that `tokenizer`, `tokenizer_source` and `chat_template` ask for, built by transformers.

    Args:
        models: The merged models by name, the base first.
        folders: The folder of each model's configuration.
        locate: Finds the folder of any other model.
    Attributes:
        aligns: Embeddings are rearranged to match the output vocabulary.
    Raises:
        ValueError: A setting is invalid, or a tokenizer cannot be loaded.
    """

    def __init__(
        self, config: Config, models: Mapping[str, Source], folders: Mapping[str, Path], locate: Callable[[str], Path]
    ) -> None:
        self._models, self._base = models, next(iter(models))
        self._has_base = config.base_model is not None
        self._template = _choose_template(config.chat_template, folders)
        self._settings = config.tokenizer or Tokenizer(config.tokenizer_source or "base")
        source = str(self._settings.source)
        self._is_requested = bool(config.tokenizer or config.tokenizer_source)
        self._donor = folders.get(self._base if source in ("base", "union") else source) or locate(source.split("+")[0])
        self.aligns = self._is_requested and any(map(_has_vocabulary, [self._donor, *folders.values()]))
        if self.aligns:
            self._build(folders)
        elif self._settings.tokens or self._settings.pad_to_multiple_of:
            raise ValueError("tokenizer.tokens and tokenizer.pad_to_multiple_of need models that have a tokenizer")
        elif self._is_requested and not (self._donor / SETTINGS).is_file():
            raise ValueError(
                f"the tokenizer source is {source}, but {self._donor} has no tokenizer; choose a model that has one"
            )

    def _build(self, folders: Mapping[str, Path]) -> None:
        configs = {name: read_model_config(folder) for name, folder in folders.items()}
        self._sizes: dict[str, Any] = {
            name: (config.get("text_config") or config).get("vocab_size") for name, config in configs.items()
        }
        if unknown := next((name for name, size in self._sizes.items() if not isinstance(size, int)), None):
            raise ValueError(
                "building the merged model's tokenizer needs the vocab_size of every model, but the config.json of "
                f"{unknown} has none; add vocab_size to that file"
            )
        fallback = folders[self._base] if _has_vocabulary(folders[self._base]) else self._donor
        loaded = {name: _load(folder if _has_vocabulary(folder) else fallback) for name, folder in folders.items()}
        self._vocabularies: dict[str, dict[str, int]] = {
            name: {token: index for token, index in tokenizer.get_vocab().items() if index < self._sizes[name]}
            for name, tokenizer in loaded.items()
        }
        self._tokenizer = _load(self._donor)
        for name, vocabulary in self._vocabularies.items() if self._settings.source == "union" else ():
            added, present = loaded[name].added_tokens_decoder, self._tokenizer.get_vocab()
            new = sorted((index, token) for token, index in vocabulary.items() if token not in present)
            self._tokenizer.add_tokens([added.get(index, token) for index, token in new])
        present = self._tokenizer.get_vocab()
        self._tokenizer.add_tokens([token for token in self._settings.tokens or () if token not in present])
        self._output: dict[str, int] = self._tokenizer.get_vocab()
        self._used = max(self._output.values()) + 1
        if (multiple := self._settings.pad_to_multiple_of or 1) < 1:
            raise ValueError(f"tokenizer.pad_to_multiple_of is {multiple}, but must be positive")
        self._size = -(-self._used // multiple) * multiple
        self._donors = {token: self._find_row(token, rule) for token, rule in (self._settings.tokens or {}).items()}

    def _find_row(self, token: str, rule: Token) -> list[tuple[str, int]]:
        """Return the (model, row) that an entry of `tokenizer.tokens` names, or nothing for a zero embedding."""
        source = TokenSource("model_token", rule.source) if isinstance(rule.source, str) else rule.source
        if source is not None and source.kind == "zero":
            return []
        if source is None or (model := str(source.model)) not in self._models:
            raise ValueError(f"tokenizer.tokens: the source of {token!r} must be one of {', '.join(self._models)}")
        row = self._vocabularies[model].get(source.token or token) if source.token_id is None else source.token_id
        if row is None or not 0 <= row < self._sizes[model]:
            raise ValueError(f"tokenizer.tokens: {model} has no token {source.token_id or source.token or token!r}")
        return [(model, row)]

    def align(self, model: str, name: str, peers: Sequence[str]) -> tuple[Header, Callable[[], Tensor]]:
        """Return the header and loader of a model's tensor. `peers` are the models that it is merged with."""
        header = self._models[model].headers[name]
        if not self.aligns or header.shape[:1] != (self._sizes[model],) or NOT_BY_TOKEN.search(name):
            return header, partial(self._models[model].tensor, name)
        return Header((self._size, *header.shape[1:]), header.dtype), partial(self._load_aligned, model, name, peers)

    def _load_aligned(self, model: str, name: str, peers: Sequence[str]) -> Tensor:
        """Rearrange rows by token. A missing row is the configured one, the base's, or the mean of the peers' rows."""
        tensors = {key: source.tensor(name) for key, source in self._models.items() if name in source.headers}
        result = tensors[model].new_zeros(self._size, *tensors[model].shape[1:])
        forced = {token for token, rule in (self._settings.tokens or {}).items() if rule.force}
        rows = {self._output[token]: row for token, row in self._vocabularies[model].items() if token in self._output}
        result[list(rows)] = tensors[model][list(rows.values())]
        for token in (self._output.keys() - self._vocabularies[model].keys()) | forced:
            found = [(peer, self._vocabularies[peer][token]) for peer in peers if token in self._vocabularies[peer]]
            base_entries = [entry for entry in found if self._has_base and entry[0] == self._base]
            vectors = [
                tensors[peer][row] for peer, row in self._donors.get(token, base_entries or found) if peer in tensors
            ]
            result[self._output[token]] = torch.stack(vectors).double().mean(dim=0) if vectors else 0
        result[self._used :] = result[: self._used].mean(dim=0)
        return result

    def write(self, folder: Path, config: dict[str, Any]) -> None:
        """Replace the base's tokenizer files in `folder` as requested, and update the model's `config` in place."""
        if self._is_requested:
            for name in TOKENIZER_FILES:
                (folder / name).unlink(missing_ok=True)
            for name in (GENERATION,) if self.aligns else (GENERATION, *TOKENIZER_FILES):  # GENERATION has the EOS ids
                if (self._donor / name).is_file():
                    shutil.copyfile(self._donor / name, folder / name)
        if self.aligns:
            self._tokenizer.save_pretrained(folder)
            text = config.get("text_config") or config
            text["vocab_size"] = self._size
            moved = {index: self._output.get(token) for token, index in self._vocabularies[self._base].items()}
            for key, ids in text.items():
                if key.endswith("_token_id") and type(ids) is int:
                    text[key] = moved.get(ids)
                elif key.endswith("_token_id") and isinstance(ids, list):
                    text[key] = [moved[old] for old in ids if moved.get(old) is not None] or None
        if self._template:
            (folder / TEMPLATE).write_text(self._template, encoding="utf-8")
            if "chat_template" in (settings := _read_settings(folder)):
                (folder / SETTINGS).write_text(json.dumps(settings | {"chat_template": self._template}, indent=2))


def _has_vocabulary(folder: Path) -> bool:
    return any((folder / name).is_file() for name in VOCABULARY_FILES)


def _load(folder: Path) -> Any:
    if not _has_vocabulary(folder):
        raise ValueError(f"the tokenizer source {folder} has no tokenizer")
    try:
        from transformers import AutoTokenizer

        return AutoTokenizer.from_pretrained(folder, trust_remote_code=False)
    except ImportError as error:
        raise ValueError(
            f"building the merged model's tokenizer needs transformers ({error}): pip install transformers"
        ) from error
    except Exception as error:  # transformers raises many types
        raise ValueError(f"cannot load the tokenizer of {folder}: {' '.join(str(error).split())[:300]}") from error


def _choose_template(setting: str | None, folders: Mapping[str, Path]) -> str | None:
    """Resolve `chat_template`: a name, a Jinja template, or `auto` for the most common one among the models."""
    if setting == "auto":
        counts = Counter(filter(None, map(_read_template, folders.values())))
        return counts.most_common(1)[0][0] if counts else None
    if setting and "{" not in setting and setting not in CHAT_TEMPLATES:
        raise ValueError(f"chat_template {setting!r} is not supported; use auto, chatml, llama3 or a template's text")
    return setting and CHAT_TEMPLATES.get(setting, setting)


def _read_template(folder: Path) -> str:
    if (folder / TEMPLATE).is_file():
        return (folder / TEMPLATE).read_text(encoding="utf-8").strip()
    template = _read_settings(folder).get("chat_template")
    if isinstance(template, list):  # several named templates
        template = next((entry.get("template") for entry in template if entry.get("name") == "default"), None)
    return str(template or "").strip()


def _read_settings(folder: Path) -> dict[str, Any]:
    with suppress(OSError, ValueError, TypeError):
        return dict(json.loads((folder / SETTINGS).read_bytes()))
    return {}
