"""The default columns of `HuggingFaceTask.predict`, by training objective."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from ripieno.trainers.standalone_predictor import continue_prompts, extract_answer, find_span
from ripieno.trainers.tasks.default_prediction_columns import (
    Targets,
    make_class_columns,
    make_default_columns,
    make_value_columns,
)
from ripieno.trainers.tasks.huggingface_rows import find_inputs
from ripieno.trainers.tasks.metrics import IGNORE_INDEX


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


def answer(outputs: Any, inputs: Mapping[str, Tensor], tokenizer: Any, texts: Sequence[list[str]]) -> dict[str, Any]:
    """Return the most likely span of each sample, as text and as token indices. `texts` are those before tokenizing."""
    found = []
    for row, (starts, ends) in enumerate(zip(outputs.start_logits.cpu(), outputs.end_logits.cpu(), strict=True)):
        if texts:
            found.append(extract_answer(starts, ends, tokenizer(*texts[row], truncation=True), texts[row]))
        else:
            span = find_span(starts, ends, inputs["attention_mask"][row].cpu() != 0)
            found.append(
                (tokenizer.decode(inputs["input_ids"][row, span[0] : span[1] + 1], skip_special_tokens=True), *span)
            )
    text, start, end, confidence = zip(*found, strict=True)
    return {"prediction": text, "confidence": torch.tensor(confidence), "start": start, "end": end}


def generate(task: Any, model: Any, inputs: Mapping[str, Tensor], labels: Tensor | None) -> dict[str, Any]:
    """Return the generated text. A causal model's prompt is the tokens that have no label."""
    tokenizer = task.tokenizer
    if task._objective == "causal":
        used = inputs["attention_mask"] != 0
        used = used if labels is None else used & (labels == IGNORE_INDEX)
        prompts = [row[mask].tolist() for row, mask in zip(inputs["input_ids"].cpu(), used.cpu(), strict=True)]
        texts = continue_prompts(model, tokenizer, prompts, task.generation)
    else:
        generated = model.generate(**inputs, **{"pad_token_id": tokenizer.pad_token_id, **task.generation})
        texts = tokenizer.batch_decode(generated.cpu(), skip_special_tokens=True)
    targets = [] if labels is None else [row[row != IGNORE_INDEX].tolist() for row in labels.cpu()]
    if not any(targets):
        return {"prediction": texts}
    return {
        "prediction": texts,
        "target": [tokenizer.decode(ids, skip_special_tokens=True) if ids else None for ids in targets],
    }


def score_tokens(logits: Tensor, labels: Tensor) -> dict[str, Any]:
    """Return each sample's mean loss and number of labeled tokens."""
    losses = functional.cross_entropy(logits.flatten(0, 1).float(), labels.flatten(), reduction="none")
    counts = (labels != IGNORE_INDEX).sum(1)
    return {"loss": losses.view_as(labels).sum(1) / counts, "tokens": counts}


def predict_batch(
    task: Any, model: Any, config: Any, inputs: Mapping[str, Any], labels: Tensor | None, rows: Sequence[Any]
) -> dict[str, Any]:
    """Return the columns for a `HuggingFaceTask`, given labels in the model's numbering."""
    objective = task._objective
    kind = find_inputs(task, rows[0])[0] if rows else "" if task._overrides("collate") else task._trained.kind
    if objective == "seq2seq" or (objective == "causal" and (labels is None or task.target or kind == "chat")):
        return generate(task, model, inputs, labels)
    outputs = task._call_model(model, inputs)
    if objective == "classification":
        return classify(outputs.logits, labels, config)
    if objective == "tagging":
        return tag(outputs.logits, labels, inputs["input_ids"], config, task.tokenizer)
    if objective == "answering":
        has_text = rows and kind == "text" and isinstance(rows[0][task.text[0]], str) and task.tokenizer.is_fast
        texts = [[row[column] for column in task.text] for row in rows] if has_text else []
        return answer(outputs, inputs, task.tokenizer, texts)
    if objective == "causal" and labels is not None:
        is_prompt = task._predicted_targets and task._predicted_targets.from_files
        scores = score_tokens(outputs.logits[:, :-1], labels[:, 1:])
        return generate(task, model, inputs, None) | scores if is_prompt else scores
    if objective == "masked" and labels is not None:
        return score_tokens(outputs.logits, labels)
    return make_default_columns(outputs, None, Targets(), classifies=False)
