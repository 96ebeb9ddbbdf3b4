"""The default columns of `HuggingFaceTask.predict`, by training objective."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from ripieno.trainers.tasks.default_prediction_columns import (
    Targets,
    make_class_columns,
    make_default_columns,
    make_value_columns,
)
from ripieno.trainers.tasks.metrics import IGNORE_INDEX

MAX_ANSWER_TOKENS = 30  # as in transformers' question-answering pipeline


def classify(logits: Tensor, labels: Tensor | None, config: Any) -> dict[str, Any]:
    """Return the columns of a head for one class, several classes or numbers."""
    names = [name for _, name in sorted(config.id2label.items())]
    if config.problem_type == "multi_label_classification":

        def select(rows: Tensor) -> list[list[str]]:
            return [[name for name, chosen in zip(names, row, strict=True) if chosen] for row in rows.tolist()]

        targets = {} if labels is None else {"target": select(labels > 0.5)}
        return {"prediction": select(logits > 0), "probabilities": logits.float().sigmoid(), **targets}
    if config.problem_type == "regression" or logits.shape[1] == 1:
        return make_value_columns(logits, labels)
    unnamed = names == [f"LABEL_{index}" for index in range(len(names))]
    return make_class_columns(logits, labels, () if unnamed else names)


def tag(logits: Tensor, labels: Tensor | None, ids: Tensor, config: Any, tokenizer: Any) -> dict[str, Any]:
    """Return a class per labeled position, or without labels per ordinary token."""
    special = [id_ for id_ in tokenizer.all_special_ids if id_ != tokenizer.unk_token_id]
    ids, labels = ids.cpu(), None if labels is None else labels.cpu()
    used = ~torch.isin(ids, torch.tensor(special)) if labels is None else labels != IGNORE_INDEX

    def select(rows: Tensor) -> list[list[int]]:
        return [row[mask].tolist() for row, mask in zip(rows.cpu(), used, strict=True)]

    classes = {"prediction": logits.argmax(2), **({} if labels is None else {"target": labels})}
    named = {name: [[config.id2label[i] for i in row] for row in select(rows)] for name, rows in classes.items()}
    return {"tokens": [tokenizer.convert_ids_to_tokens(row) for row in select(ids)], **named}


def answer(outputs: Any, inputs: Mapping[str, Tensor], tokenizer: Any) -> dict[str, Any]:
    """Return the most likely span of each sample, as text and as token indices."""
    ids, padding = inputs["input_ids"].cpu(), inputs["attention_mask"].cpu() == 0
    starts, ends = (
        logits.cpu().float().masked_fill(padding, -torch.inf).softmax(1)
        for logits in (outputs.start_logits, outputs.end_logits)
    )
    best = [
        torch.outer(*pair).triu().tril(MAX_ANSWER_TOKENS - 1).flatten().max(0)
        for pair in zip(starts, ends, strict=True)
    ]
    spans = [divmod(int(index), ids.shape[1]) for _, index in best]
    texts = [row[start : end + 1] for row, (start, end) in zip(ids, spans, strict=True)]
    return {
        "prediction": tokenizer.batch_decode(texts, skip_special_tokens=True),
        "confidence": torch.stack([confidence for confidence, _ in best]),
        "start": [start for start, _ in spans],
        "end": [end for _, end in spans],
    }


def generate(
    model: Any,
    inputs: Mapping[str, Tensor],
    labels: Tensor | None,
    tokenizer: Any,
    options: Mapping[str, Any],
    *,
    causal: bool,
) -> dict[str, Any]:
    """Return the generated text. A causal model's prompt is the tokens that have no label."""
    prompt_length = 0
    if causal:
        used = inputs["attention_mask"] != 0
        used = used if labels is None else used & (labels == IGNORE_INDEX)
        prompts = [row[mask].tolist() for row, mask in zip(inputs["input_ids"].cpu(), used.cpu(), strict=True)]
        padded = tokenizer.pad({"input_ids": prompts}, padding_side="left", return_tensors="pt")
        inputs = {name: padded[name].to(used.device) for name in ("input_ids", "attention_mask")}
        prompt_length = inputs["input_ids"].shape[1]
    generated = model.generate(**inputs, **{"pad_token_id": tokenizer.pad_token_id, **options}).cpu()
    texts = {"prediction": generated[:, prompt_length:]}
    if labels is not None:
        texts["target"] = labels.cpu().masked_fill(labels.cpu() == IGNORE_INDEX, tokenizer.pad_token_id)
    return {name: tokenizer.batch_decode(ids, skip_special_tokens=True) for name, ids in texts.items()}


def score_tokens(logits: Tensor, labels: Tensor) -> dict[str, Any]:
    """Return each sample's mean loss and number of labeled tokens."""
    losses = functional.cross_entropy(logits.flatten(0, 1).float(), labels.flatten(), reduction="none")
    counts = (labels != IGNORE_INDEX).sum(1)
    return {"loss": losses.view_as(labels).sum(1) / counts, "tokens": counts}


def predict_batch(
    task: Any, model: Any, config: Any, inputs: Mapping[str, Any], labels: Tensor | None
) -> dict[str, Any]:
    """Return the columns for a `HuggingFaceTask`, given labels in the model's numbering."""
    objective = task._objective
    if objective == "seq2seq" or (objective == "causal" and (labels is None or task.target)):
        return generate(model, inputs, labels, task.tokenizer, task.generation, causal=objective == "causal")
    outputs = model(**inputs)
    if objective == "classification":
        return classify(outputs.logits, labels, config)
    if objective == "tagging":
        return tag(outputs.logits, labels, inputs["input_ids"], config, task.tokenizer)
    if objective == "answering":
        return answer(outputs, inputs, task.tokenizer)
    if objective == "causal" and labels is not None:
        return score_tokens(outputs.logits[:, :-1], labels[:, 1:])
    if objective == "masked" and labels is not None:
        return score_tokens(outputs.logits, labels)
    return make_default_columns(outputs, None, Targets(), classifies=False)
