"""Tokenization of conversations with the tokenizer's chat template, and the labels of the assistant's turns."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from jinja2 import TemplateError

from ripieno.trainers.model_interface import count_common
from ripieno.trainers.standalone_predictor import (
    encode_chat_prompt,
    get_template_arguments,
    read_conversation,
    require_room,
)
from ripieno.trainers.tasks.metrics import IGNORE_INDEX

if TYPE_CHECKING:
    from ripieno.trainers.tasks.huggingface import HuggingFaceTask

MESSAGES, PROMPT = "messages", "prompt"
MARK = "\ue000"  # a private-use character


def find_chat_column(task: HuggingFaceTask, row: Any) -> str:
    """Return the column with a row's conversation, or "". For a chat model's predictions, a prompt counts as one."""
    if task._objective != "causal" or not isinstance(row, Mapping) or "input_ids" in row:
        return ""
    if task._predicted_targets is not None and task._trained.kind == "chat":
        return next((name for name in (MESSAGES, task.text[0], PROMPT) if row.get(name) is not None), "")
    if task.text[0] not in row:
        return MESSAGES if MESSAGES in row else ""
    text = row[task.text[0]]
    return task.text[0] if isinstance(text, list) and any(isinstance(item, Mapping) for item in text) else ""


def encode_conversation(task: HuggingFaceTask, row: Mapping[str, Any], column: str) -> dict[str, list[int]]:
    """Return `input_ids` and `labels`. For a prediction, only a final answer has labels. Raises ValueError."""
    tokenizer = task.tokenizer
    if not tokenizer.chat_template:
        raise ValueError(
            f"the column {column!r} holds a conversation, but the tokenizer of {task.checkpoint} has no template for "
            "apply_chat_template; use an instruction-tuned checkpoint, or set `chat_template` in the task"
        )
    if task.target:
        raise ValueError(
            f"the task's `target` is {task.target!r}, but a conversation holds its own answers; remove `target`"
        )
    try:
        if task._predicted_targets is not None:
            prompt, text = encode_chat_prompt(tokenizer, row, column)
            require_room(prompt, task._config)
            answer = tokenizer(text, add_special_tokens=False)["input_ids"]
            return {"input_ids": prompt + answer, "labels": [IGNORE_INDEX] * len(prompt) + answer}
        ids, learned = _mark_answers(tokenizer, read_conversation(row[column]), get_template_arguments(row))
    except (TemplateError, TypeError) as error:
        raise ValueError(f"the chat template rejects the conversation ({error}); fix or remove the row") from error
    limit = tokenizer.model_max_length
    kept = slice(-limit, None) if tokenizer.truncation_side == "left" else slice(limit)
    if not any(learned[kept][1:]):
        raise ValueError(
            f"the conversation has {len(ids)} tokens, and no token of an answer is among the {limit} that max_length "
            "keeps; raise max_length in the task, or remove the row"
        )
    if len(ids) > limit:
        task._warn_once(
            f"some conversations exceed max_length ({limit}), and are truncated. Raise it to keep them whole."
        )
    labels = [token if is_learned else IGNORE_INDEX for token, is_learned in zip(ids, learned, strict=True)]
    return {"input_ids": ids[kept], "labels": labels[kept]}


def _mark_answers(tokenizer: Any, messages: list[Any], arguments: Mapping[str, Any]) -> tuple[list[int], list[Any]]:
    """Return a conversation's tokens, and which of them the assistant writes."""
    turns = [number for number, message in enumerate(messages) if message["role"] == "assistant"]
    if not turns:
        roles = [message["role"] for message in messages]
        raise ValueError(
            f"the conversation has no 'assistant' turn to learn from, only {roles}; add one, or remove the row"
        )
    apply = partial(tokenizer.apply_chat_template, **arguments)
    if re.search(r"\{%-?\s*generation\s*-?%\}", tokenizer.get_chat_template(tools=arguments["tools"])):
        tokens = apply(messages, return_dict=True, return_assistant_tokens_mask=True)
        return tokens["input_ids"], tokens["assistant_masks"]
    render = partial(apply, tokenize=False)
    text = render(messages)
    spans = [_locate_turn(render, messages, number, text) for number in turns]
    tokens = tokenizer(text, add_special_tokens=False, return_offsets_mapping=True, verbose=False)
    if "offset_mapping" not in tokens:
        raise ValueError("the tokenizer reports no character offsets, which locate the answers; use a fast tokenizer")
    return tokens["input_ids"], [any(a < end <= b for a, b in spans) for _, end in tokens["offset_mapping"]]


def _locate_turn(render: Callable[..., str], messages: list[Any], number: int, text: str) -> tuple[int, int]:
    """Return the characters of the rendered `text` that a message adds to its generation prompt."""
    prompt = render(messages[:number], add_generation_prompt=True) if number else MARK
    if text.startswith(prompt) and text.startswith(so_far := render(messages[: number + 1])):
        return len(prompt), len(so_far)
    # Some templates write a turn differently once others follow it. Replacing its content shows where it is.
    marked = [*messages[:number], {**messages[number], "content": MARK}, *messages[number + 1 :]]
    before, *rest = render(marked).split(MARK)
    if len(rest) != 1 or not text.endswith(rest[0]):
        raise ValueError(
            f"message {number + 1} cannot be located in the chat template's text; set `chat_template` in the task to a "
            "template that encloses the assistant's turns in {% generation %} and {% endgeneration %}"
        )
    ending = count_common(render(marked[: number + 1]).partition(MARK)[2], rest[0])
    return count_common(before, text), len(text) - len(rest[0]) + ending
