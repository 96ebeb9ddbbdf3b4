"""Conversion of a `HuggingFaceTask`'s rows to batches: texts, conversations, images, audio and their labels."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import default_collate

from ripieno._shared.warning_kinds import Warn
from ripieno.trainers.standalone_predictor import process_media
from ripieno.trainers.tasks.huggingface_chat import encode_conversation, find_chat_column
from ripieno.trainers.tasks.huggingface_labels import align_word_labels, get_class_id, strip_left_padding, to_python
from ripieno.trainers.tasks.metrics import IGNORE_INDEX

if TYPE_CHECKING:
    from ripieno.trainers.tasks.huggingface import HuggingFaceTask

LABELS = "labels"
SPAN = ("start_positions", "end_positions")
TOKEN_OBJECTIVES = ("causal", "masked", "tagging")  # with one label per input token
MEDIA_INPUTS = {"image": ("pixel_values",), "audio": ("input_values", "input_features")}


class RowInvalid(ValueError):
    """A sample cannot be encoded. `index` is its position in the batch, until the loader sets that in the dataset."""

    def __init__(self, index: int, problem: str) -> None:
        super().__init__(index, problem)
        self.index, self.problem = index, problem

    def __str__(self) -> str:
        return f"row {self.index + 1:,}: {self.problem}"


def read_row(task: HuggingFaceTask, sample: Any) -> Mapping[str, Any]:
    """Return a sample after `preprocess_row`. It may be a pair of an image or audio and a label, as in torchvision."""
    if isinstance(sample, tuple) and len(sample) == 2 and (kind := task._media_kind):
        column = MEDIA_INPUTS[kind][0] if isinstance(sample[0], torch.Tensor) else task.media_column or kind
        sample = {column: sample[0], task._label_columns[0]: sample[1]}
    return task.preprocess_row(dict(sample))


def find_inputs(task: HuggingFaceTask, row: Mapping[str, Any]) -> tuple[str, list[str]]:
    """Return the kind of a row's input, as in `ModelInterface` or "tokens", and its columns."""
    if column := find_chat_column(task, row):
        return "chat", [column]
    kind = task._media_kind
    if kind and (task.media_column or kind) in row and not row.keys() & {*MEDIA_INPUTS[kind]}:
        return kind, [task.media_column or kind]
    if "input_ids" in row or task.text[0] in row:
        return "tokens" if "input_ids" in row else "text", list(task.text)
    return "tensors", [name for name in row if name not in task._label_columns]


def collate_rows(task: HuggingFaceTask, samples: Sequence[Any]) -> dict[str, Any]:
    """Return the model's keyword arguments. Raises ValueError."""
    if isinstance(task.text, str) or len(task.text) > 2:
        raise ValueError(
            f"the task's `text` is {task.text!r}, but must be a tuple of one or two columns, such as ('text',)"
        )
    rows = []
    for index, sample in enumerate(samples):
        row = read_row(task, sample)
        try:
            rows.append(_encode_row(task, row))
        except (ValueError, OSError) as error:
            raise RowInvalid(index, str(error)) from error
    if "input_ids" not in rows[0]:
        return _pad_audio(rows) if task._media_kind == "audio" else dict(default_collate(rows))
    transformers = import_module("transformers")
    if task._objective == "masked" and LABELS not in rows[0]:
        collator = transformers.DataCollatorForLanguageModeling
    elif task._objective == "tagging":
        collator = transformers.DataCollatorForTokenClassification
    elif task._objective != "classification" and isinstance(rows[0].get(LABELS), list):
        # Also for causal models: DataCollatorForLanguageModeling ignores every EOS token if EOS is the padding.
        collator = transformers.DataCollatorForSeq2Seq
    else:
        collator = transformers.DataCollatorWithPadding
    return dict(collator(task._right_padding_tokenizer)(rows))


def _encode_row(task: HuggingFaceTask, row: Mapping[str, Any]) -> dict[str, Any]:
    kind, columns = find_inputs(task, row)
    if kind == "chat":
        return encode_conversation(task, row, columns[0])
    if kind in ("text", "tokens"):
        return _tokenize(task, row)
    if kind in MEDIA_INPUTS:
        cell = row[columns[0]]
        if isinstance(cell, Mapping) and not cell.get("bytes") and "array" not in cell:
            cell = cell.get("path")
        if cell is None:
            raise ValueError(f"the column {columns[0]!r} has no {kind}; remove the row")
        inputs = process_media(task.processor, kind, Path(cell) if isinstance(cell, str) else cell)
        return {name: tensor[0] for name, tensor in inputs.items()} | _encode_labels(task, row)
    if column := next((name for name in columns if _holds_text(row[name])), ""):
        raise ValueError(_describe_missing_input(task, row, column))
    return {name: row[name] for name in columns} | _encode_labels(task, row)


def _holds_text(value: Any) -> bool:
    """Return whether a cell has a string or a file anywhere, so that it cannot become a tensor."""
    if isinstance(value, Mapping):
        return any(map(_holds_text, value.values()))
    if isinstance(value, list | tuple):
        return bool(value) and _holds_text(value[0])
    return isinstance(value, str | bytes | Path)


def _describe_missing_input(task: HuggingFaceTask, row: Mapping[str, Any], column: str) -> str:
    """Return the error for a row without a known input column. `column` is one that holds text."""
    if task._objective == "causal":
        column = next((name for name in row if isinstance(row[name], list) and _holds_text(row[name])), column)
    texts = ("question", "context") if {"question", "context"} <= row.keys() else (column,)
    setting = f"media_column = {column!r}" if task._media_kind else f"text = {texts!r}"
    problem = (
        f"there is no column {task.media_column or task._media_kind or task.text[0]!r} among {list(row)}; name the "
        f"input in the task, as in {setting}"
    )
    if task._objective != "causal":
        return problem
    return (
        f"{problem}. A conversation is read from 'messages' or 'conversations', and its turns have the keys 'role' and "
        "'content', or 'from' and 'value'"
    )


def _pad_audio(rows: list[dict[str, Any]]) -> dict[str, Any]:
    name = next((name for name in MEDIA_INPUTS["audio"] if name in rows[0]), "")
    if not name or len({len(row[name]) for row in rows}) == 1:
        return dict(default_collate(rows))
    clips = [torch.as_tensor(row.pop(name)) for row in rows]
    masks = [torch.as_tensor(row.pop("attention_mask", [1] * len(clip))) for row, clip in zip(rows, clips, strict=True)]
    return {name: pad_sequence(clips, True), "attention_mask": pad_sequence(masks, True), **default_collate(rows)}


def _locate_answer(task: HuggingFaceTask, answers: Any, context: str, tokens: Any) -> list[int]:
    """Return the first and last token of the first answer. Without one, both are token 0, as in SQuAD 2."""
    first = (answers[0] if answers else {"text": [], "answer_start": []}) if isinstance(answers, list) else answers
    if not isinstance(first, Mapping) or not {"text", "answer_start"} <= first.keys():
        raise ValueError(f"the answers are {answers!r:.60}, but must have the keys 'text' and 'answer_start'")
    values = (to_python(first[key]) for key in ("text", "answer_start"))
    text, start = (next(iter(value), None) if isinstance(value, list) else value for value in values)
    if not text:
        return [0, 0]
    if not isinstance(start, int) or context[start : start + len(text)] != text:
        raise ValueError(
            f"the answer {text!r} is not at character {start} of the column {task.text[-1]!r}; fix answer_start"
        )
    end, part = start + len(text.rstrip()), len(task.text) - 1
    offsets = {index: tokens.token_to_chars(index) for index, own in enumerate(tokens.sequence_ids()) if own == part}
    inside = [index for index, span in offsets.items() if span.end > start and span.start < end]
    if not inside or max(span.end for span in offsets.values()) < end:
        task._warn_once(
            Warn.AS_WRITTEN.text(
                "max_length truncates some answers away, so their rows count as unanswerable. Raise it to keep them."
            )
        )
        return [0, 0]
    return [inside[0], inside[-1]]


def _is_unlabeled(task: HuggingFaceTask, row: Mapping[str, Any]) -> bool:
    """Return whether a row is to be predicted and has no label, which is then no error."""
    return task._predicted_targets is not None and task._get_label(row) in (None, "")


def _encode_labels(task: HuggingFaceTask, row: Mapping[str, Any]) -> dict[str, Any]:
    """Return the labels of a row, with class names replaced by ids."""
    if _is_unlabeled(task, row):
        return {}
    if task._objective not in ("classification", "tagging"):
        return next(({LABELS: row[name]} for name in task._label_columns if name in row), {})
    label = task._get_label(row)
    if label is None or label == "":
        raise ValueError(
            f"a row has no label in the column {task._label_columns[0]!r}; its columns are {list(row)}. Remove "
            "unlabeled rows, or name the label column with `target` in the task"
        )
    label = task._renumber_ids(label)
    if not isinstance(label, list):
        return {LABELS: get_class_id(label, task._class_ids, numbers_are_names=task._has_integer_names)}
    are_names = task._has_integer_names and task._objective == "tagging"  # otherwise a multi-hot vector
    ids = [get_class_id(item, task._class_ids, numbers_are_names=are_names) for item in label]
    if task._objective == "tagging":
        return {LABELS: ids}
    if all(isinstance(item, str) for item in label):
        ids = [index in ids for index in range(len(task._class_ids))]
    elif any(isinstance(item, int) and item not in (0, 1) for item in label) and float not in map(type, label):
        raise ValueError(
            f"a row has the labels {label}, which could be class ids or regression targets. For multi-label "
            "classification, give class names or a multi-hot list of 0s and 1s. For regression, give floats"
        )
    return {LABELS: torch.tensor(ids, dtype=torch.float32)}


def _tokenize(task: HuggingFaceTask, row: Mapping[str, Any]) -> dict[str, Any]:
    """Return the unpadded model inputs and labels of a row."""
    if task._objective != "answering":  # answer labels are token positions, which stripping would shift
        row = strip_left_padding(row, () if task._objective in TOKEN_OBJECTIVES else task._label_columns)
    label = _encode_labels(task, row).get(LABELS)
    if "input_ids" not in row:
        if missing := [column for column in task.text if column not in row]:
            raise ValueError(
                f"there is no column {missing[0]!r} among {list(row)}; add it, or change the task's `text`"
            )
        texts = [row[column] for column in task.text]
        if invalid := [column for column in task.text if not isinstance(row[column], str | list)]:
            raise ValueError(f"the column {invalid[0]!r} has the value {row[invalid[0]]!r}, but must hold text")
        words = isinstance(texts[0], list)
        if words and task._is_byte_level:  # in running text, a word's first token includes the space before it
            texts = [[*text[:1], *(f" {word}" for word in text[1:])] for text in texts]
        tokens = task.tokenizer(*texts, truncation=True, is_split_into_words=words)
        if words and task._objective == "tagging" and label is not None:
            label = align_word_labels(label, tokens.word_ids(), len(texts[0]))
        answers = row.get(task.target or "answers") if task._objective == "answering" and SPAN[0] not in row else None
        if answers is not None:
            row = {**row, **dict(zip(SPAN, _locate_answer(task, answers, texts[-1], tokens), strict=True))}
        row = {**row, **tokens}
    elif task.max_length and len(row["input_ids"]) > task.max_length:
        raise ValueError(
            f"a row has {len(row['input_ids'])} input_ids, but max_length is {task.max_length}; truncate the texts "
            "when you tokenize them, or remove max_length"
        )
    inputs = {name: to_python(value) for name, value in row.items() if name in task._input_columns}
    is_plain_text = task._objective == "causal" and not task.target  # the tokens are also the labels
    if _is_unlabeled(task, row) and not is_plain_text:
        return inputs
    if task._objective == "answering":
        if not all(name in inputs for name in SPAN):
            raise ValueError(
                f"{task.head} needs the column `answers`, or the answer's token indices in {' and '.join(SPAN)}"
            )
        return inputs
    label = _make_token_labels(task, inputs, to_python(label))
    return inputs if label is None else {**inputs, LABELS: label}


def _make_token_labels(task: HuggingFaceTask, inputs: dict[str, Any], label: Any) -> Any:
    """Return the labels of a tokenized row; None lets the collator mask it. A completion is added to `inputs`."""
    ids = inputs["input_ids"]
    if task._objective in TOKEN_OBJECTIVES and isinstance(label, list):
        if len(label) != len(ids):
            raise ValueError(f"a row has {len(label)} labels for {len(ids)} tokens; give one label per token")
        return label
    if task._objective == "masked":
        return None
    if task._objective == "causal" and not task.target:
        mask = inputs.get("attention_mask", [1] * len(ids))
        return [token if attended else IGNORE_INDEX for token, attended in zip(ids, mask, strict=True)]
    if label is None:
        raise ValueError(
            f"{task.head} needs labels, but a row has none in the column {task._label_columns[0]!r}. Set `target` "
            'in the task to the column that holds the labels or the target text, as in target = "summary"'
        )
    if task._objective == "causal":
        prompt, completion = _fit_completion(task, ids, label)
        inputs.clear()
        inputs["input_ids"] = [*prompt, *completion]
        return [*[IGNORE_INDEX] * len(prompt), *completion]
    return task.tokenizer(text_target=label, truncation=True)["input_ids"] if isinstance(label, str) else label


def _fit_completion(task: HuggingFaceTask, prompt: list[int], text: str) -> tuple[list[int], list[int]]:
    """Return the tokens of a prompt and its completion. As in a pair of texts, the longer is truncated first."""
    completion = [*task.tokenizer(text, add_special_tokens=False)["input_ids"], task.tokenizer.eos_token_id]
    limit = task.tokenizer.model_max_length
    if len(prompt) + len(completion) > limit:
        task._warn_once(
            Warn.AS_WRITTEN.text(
                f"some prompts and completions together exceed max_length ({limit}), and are truncated. "
                "To keep them whole, raise max_length in the task."
            )
        )
    length = max(limit - len(completion), limit // 2)
    prompt = prompt[-length:] if task.tokenizer.truncation_side == "left" else prompt[:length]
    return prompt, completion[: limit - len(prompt)]
