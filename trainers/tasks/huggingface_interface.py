"""A `HuggingFaceTask`'s tokenizer, chat template and processor, as a model's interface records them."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from msgspec.structs import replace

from ripieno.trainers.errors import DataInvalid
from ripieno.trainers.model_interface import Difference, ModelInterface, find_differences, select_processor_settings
from ripieno.trainers.tasks.huggingface_rows import MEDIA_INPUTS, find_inputs, read_row

if TYPE_CHECKING:
    from ripieno.trainers.tasks.huggingface import HuggingFaceTask


def describe_rows(task: HuggingFaceTask, sample: Any) -> ModelInterface:
    """Return the interface for rows like this one, without the classes."""
    row = read_row(task, sample)
    kind, columns = find_inputs(task, row)
    if kind == "tensors":
        tensors = [torch.as_tensor(row[name]) for name in columns]
        forms = [(str(tensor.dtype).removeprefix("torch."), list(tensor.shape)) for tensor in tensors]
        return ModelInterface(kind=kind, columns=[*columns], forms=forms, prepared_by="data")
    interface = replace(_describe_preprocessing(task, "text" if kind == "tokens" else kind), columns=[*columns])
    if kind in MEDIA_INPUTS:
        cell = row[columns[0]]
        is_file = isinstance(cell, str | bytes | Path) or (isinstance(cell, Mapping) and "array" not in cell)
        return replace(interface, unverified=not is_file)
    if kind == "tokens" and all(isinstance(row.get(name), str) for name in columns) and task._objective != "causal":
        ids, special = [*map(int, row["input_ids"])], set(task.tokenizer.all_special_ids)
        own = iter(task.tokenizer(*(row[name] for name in columns), verbose=False)["input_ids"])
        if not all(token in own for token in ids if token not in special):  # truncation leaves a subsequence
            interface = replace(interface, prepared_by="data")
    if task._objective in ("causal", "seq2seq"):
        with suppress(TypeError):  # such as a logits processor
            interface = replace(interface, generation=json.loads(json.dumps(dict(task.generation))))
    return interface


def _describe_preprocessing(task: HuggingFaceTask, kind: str) -> ModelInterface:
    if kind in MEDIA_INPUTS:
        return ModelInterface(
            kind=kind, processor=select_processor_settings(json.loads(task.processor.to_json_string()))
        )
    tokenizer = task.tokenizer
    size, tokens = tokenizer.vocab_size, sorted((index, token) for token, index in tokenizer.get_vocab().items())
    digest = sha256(json.dumps([pair for pair in tokens if pair[0] < size]).encode()).hexdigest()
    identity = {"vocabulary": f"{size} tokens, sha256 {digest[:16]}"}
    identity["test sentence"] = tokenizer("The Café costs $12.", verbose=False)["input_ids"]
    identity |= {f"token {index}": token for index, token in tokens[size : size + 500]}
    return ModelInterface(
        kind=kind,
        tokenizer=identity,
        max_length=task.max_length,
        chat_template=tokenizer.chat_template if kind == "chat" else None,
    )


def restore_preprocessing(task: HuggingFaceTask, trained: ModelInterface) -> None:
    """Give the task a trained model's chat template and processor settings. Raises DataInvalid for other tokens."""
    if not (trained.kind and (trained.tokenizer or trained.processor)) or (trained.processor and not task._media_kind):
        return
    for difference in find_differences(trained, _describe_preprocessing(task, trained.kind)):
        if difference.subject == "tokenizer" and [*difference.first] != ["test sentence"]:  # `Task.model` may adjust it
            raise _refuse_tokenizer(task, difference)
        if difference.subject == "processor":
            task.processor = type(task.processor).from_dict(
                json.loads(task.processor.to_json_string()) | trained.processor
            )
    if trained.chat_template:
        task.tokenizer.chat_template = trained.chat_template


def require_same_tokens(task: HuggingFaceTask, trained: ModelInterface) -> None:
    """Raise DataInvalid if the task, having built its model, splits text into other tokens than the training did."""
    for difference in (
        find_differences(trained, _describe_preprocessing(task, trained.kind)) if trained.tokenizer else ()
    ):
        if difference.subject == "tokenizer":
            raise _refuse_tokenizer(task, difference)


def _refuse_tokenizer(task: HuggingFaceTask, difference: Difference) -> DataInvalid:
    problem = difference.describe("the model", "the task")
    return DataInvalid(type(task).__name__, f"{problem}. Restore the tokenizer of the training")
