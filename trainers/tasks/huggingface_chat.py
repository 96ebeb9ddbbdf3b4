"""Tokenization of conversations with the tokenizer's chat template, and the labels of the assistant's turns."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from itertools import groupby
from typing import TYPE_CHECKING, Any

from jinja2 import TemplateError

from ripieno._shared.warning_kinds import Warn
from ripieno.trainers.model_interface import count_common
from ripieno.trainers.standalone_predictor import (
    CHAT_COLUMNS,
    encode_chat_prompt,
    fit_to_template,
    get_template_arguments,
    read_conversation,
    require_room,
)
from ripieno.trainers.tasks.metrics import IGNORE_INDEX

if TYPE_CHECKING:
    from ripieno.trainers.tasks.huggingface import HuggingFaceTask

PROMPT = "prompt"
MARK = "\ue000"  # a private-use character


def find_chat_column(task: HuggingFaceTask, row: Any) -> str:
    """Return the column with a row's conversation, or "". For a chat model's predictions, a prompt counts as one."""
    if task._objective != "causal" or not isinstance(row, Mapping) or "input_ids" in row:
        return ""
    if task._predicted_targets is not None and task._trained.kind == "chat":
        return next((name for name in (*CHAT_COLUMNS, task.text[0], PROMPT) if row.get(name) is not None), "")
    if task.text[0] not in row:
        present = [name for name in CHAT_COLUMNS if name in row]
        filled = [name for name in present if row[name] is not None]
        return next(iter(filled or present), "")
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
        arguments = get_template_arguments(row)
        messages = fit_to_template(tokenizer, read_conversation(row[column], row.get("system")), arguments)
        ids, learned = _mark_answers(task, messages, arguments)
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
            Warn.AS_WRITTEN.text(
                f"some conversations exceed max_length ({limit}), and are truncated. Raise it to keep them whole."
            )
        )
    labels = [token if is_learned else IGNORE_INDEX for token, is_learned in zip(ids, learned, strict=True)]
    return {"input_ids": ids[kept], "labels": labels[kept]}


def _split_answers(messages: list[Any]) -> tuple[list[int], list[int]]:
    """Return the positions of the assistant's turns that are learned, and of those with the weight 0."""
    learned: list[int] = []
    skipped: list[int] = []
    for number, message in enumerate(messages):
        weight = message.get("weight")
        if weight not in (None, 0, 1):
            raise ValueError(
                f"message {number + 1} has the weight {weight!r:.60}, but a weight must be 0 (context only) or 1"
            )
        if message["role"] == "assistant":
            (skipped if weight == 0 else learned).append(number)
        elif weight:
            raise ValueError(
                f"message {number + 1} is a {message['role']!r} turn with the weight 1, but only the assistant's turns "
                "are learned; remove that weight, or set it to 0"
            )
    if skipped and not learned:
        raise ValueError("every 'assistant' turn has the weight 0; give one the weight 1, or remove the row")
    if not learned:
        roles = [message["role"] for message in messages]
        raise ValueError(
            f"the conversation has no 'assistant' turn to learn from, only {roles}; add one, or remove the row"
        )
    return learned, skipped


def _mark_answers(
    task: HuggingFaceTask, messages: list[Any], arguments: Mapping[str, Any]
) -> tuple[list[int], list[Any]]:
    """Return a conversation's tokens, and which of them are learned."""
    tokenizer = task.tokenizer
    learned, skipped = _split_answers(messages)
    apply = partial(tokenizer.apply_chat_template, **arguments)
    render = partial(apply, tokenize=False)
    text = render(messages)
    _reject_printed_values(render, messages, text)
    tagged = None
    if re.search(r"\{%-?\s*generation\s*-?%\}", tokenizer.get_chat_template(tools=arguments["tools"])):
        tagged = apply(messages, return_dict=True, return_assistant_tokens_mask=True)
        if not skipped:
            return tagged["input_ids"], tagged["assistant_masks"]
    tokens = tokenizer(text, add_special_tokens=False, return_offsets_mapping=True, verbose=False)
    if "offset_mapping" not in tokens:
        raise ValueError("the tokenizer reports no character offsets, which locate the answers; use a fast tokenizer")

    def mark_turns(turns: list[int]) -> list[bool]:
        spans = [_locate_turn(render, messages, number, text) for number in turns]
        return [any(first < end <= last for first, last in spans) for _, end in tokens["offset_mapping"]]

    if tagged is None:
        return tokens["input_ids"], mark_turns(learned)
    return tokens["input_ids"], _select_tagged(tagged["assistant_masks"], mark_turns(learned), mark_turns(skipped))


def _select_tagged(tagged: list[int], learned: list[bool], skipped: list[bool]) -> list[bool]:
    """Keep the runs of tagged tokens that overlap a learned turn. A tag may also enclose the turn's header."""
    candidates = [bool(is_tagged) and not is_skipped for is_tagged, is_skipped in zip(tagged, skipped, strict=True)]
    selected: list[bool] = []
    for is_candidate, run in groupby(candidates):
        length = len(list(run))
        overlaps = any(learned[len(selected) : len(selected) + length])
        selected += [is_candidate and overlaps] * length
    return selected


def _reject_printed_values(render: Callable[..., str], messages: list[Any], text: str) -> None:
    """Raise ValueError if the template writes a turn's content, or the arguments of its calls, in Python's notation."""
    for number, message in enumerate(messages):
        calls = (call.get("function", call) for call in message.get("tool_calls") or () if isinstance(call, Mapping))
        arguments = [call.get("arguments") for call in calls if isinstance(call, Mapping)]
        content = "" if message["role"] == "tool" else message.get("content", "")  # a tool's result has any form
        for value in (content, *filter(None, arguments)):
            if not isinstance(value, list | dict | None) or str(value) not in text:
                continue
            if value is not content and str(value) == json.dumps(value, ensure_ascii=False, default=str):
                continue
            emptied = {**message, "content": ""} if value is content else {**message, "tool_calls": []}
            if value is None or value is not content:  # another turn may have the same characters
                with suppress(TemplateError):
                    others = render([*messages[:number], emptied, *messages[number + 1 :]])
                    if others.count(str(value)) >= text.count(str(value)):
                        continue
            raise ValueError(
                f"the chat template writes the Python value {value!r:.60} of message {number + 1} into the training "
                "text; write the value as a string, or set `chat_template` in the task to a template that reads it"
            )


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
