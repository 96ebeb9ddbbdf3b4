"""A Task for Hugging Face transformers models."""

from __future__ import annotations

import inspect
import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from copy import deepcopy
from functools import cached_property
from importlib import import_module
from math import isnan
from typing import Any, ClassVar

import torch
from torch import Tensor, nn
from torch.utils.data import default_collate

from ripieno.trainers.rng_seeding import seed_rngs
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.huggingface_labels import (
    align_word_labels,
    get_class_id,
    infer_numeric_config,
    renumber,
    require_class_ids,
    require_distinct,
    strip_left_padding,
    to_python,
)
from ripieno.trainers.tasks.huggingface_predictions import predict_batch
from ripieno.trainers.tasks.metrics import (
    IGNORE_INDEX,
    MetricValue,
    Weighted,
    compute_accuracy,
    count_cross_entropy_targets,
)
from ripieno.trainers.tasks.task_base_class import Task

LABELS = "labels"
SPAN = ("start_positions", "end_positions")
SAMPLED_LABELS = 10_000  # rows from which numeric labels are inferred

OBJECTIVES = {
    "ForSequenceClassification": "classification",
    "ForImageClassification": "classification",
    "ForAudioClassification": "classification",
    "ForTokenClassification": "tagging",
    "ForQuestionAnswering": "answering",
    "ForMaskedLM": "masked",
    "ForCausalLM": "causal",
    "LMHeadModel": "causal",
    "ForSeq2SeqLM": "seq2seq",
    "ForConditionalGeneration": "seq2seq",
}
"""Training objectives by the suffix of a transformers class. Other classes need rows with `labels`."""

TOKEN_OBJECTIVES = ("causal", "masked", "tagging")  # with one label per input token


def get_objective(class_name: str) -> str:
    """Return the value in `OBJECTIVES` for a transformers class, or ""."""
    return next((objective for suffix, objective in OBJECTIVES.items() if class_name.endswith(suffix)), "")


@contextmanager
def silence_transformers(*, warnings: bool = True) -> Iterator[None]:
    """Hide transformers' progress bars and, with `warnings`, its log below errors."""
    logging = import_module("transformers").logging
    level = logging.get_verbosity()
    logging.set_verbosity(logging.ERROR if warnings else level)
    set_hook = getattr(logging, "set_tqdm_hook", lambda hook: None)  # early 5.x versions show their bars
    previous = set_hook(lambda make, args, kwargs: make(*args, **{**kwargs, "disable": True}))
    try:
        yield
    finally:
        logging.set_verbosity(level)
        set_hook(previous)


class HuggingFaceTask(Task):
    """A task that fine-tunes a pretrained transformers model. Subclasses set `checkpoint` and define `data`.

    A sample is a mapping, as in the `datasets` library. It has text columns, `input_ids`, or other model inputs such as
    `pixel_values`, and the labels that `head` needs. Batches are built by transformers' data collators.
    """

    checkpoint: ClassVar[str]
    """A folder, or a model name on the Hugging Face Hub. Every worker reads it."""

    head: ClassVar[str] = "AutoModelForSequenceClassification"
    """The name of the transformers class that loads the checkpoint."""

    text: ClassVar[tuple[str, ...]] = ("text",)
    """The column to tokenize, or two columns that form a pair."""

    target: ClassVar[str] = ""
    """The column with the labels or the target text. The default is `label` or `labels`."""

    classes: ClassVar[Sequence[str | int]] = ()
    """The class names in order of their ids. The default is the sorted string labels of the training data.

    If all names are integers, an integer label is a name and not an id.
    """

    max_length: ClassVar[int | None] = None
    """The number of tokens at which texts are truncated. The default is the model's limit."""

    generation: ClassVar[Mapping[str, Any]] = {"max_new_tokens": 64, "do_sample": False}
    """The arguments of the model's `generate`, with which `predict` writes text."""

    _has_reported_loading = False  # transformers lists the newly initialized weights only once

    def model(self, **config: Any) -> nn.Module:
        """Load the checkpoint, in float32 unless `dtype` is given.

        Args:
            **config: Arguments of `from_pretrained`, such as `num_labels`. The spec's `model:` sets them.

        Returns:
            The model, with `id2label`, `num_labels` and `problem_type` inferred from the labels unless given.

        Raises:
            ValueError: `config` contradicts the labels, or `head` is causal but the checkpoint is not.
        """
        inferred = self.label_config
        if "id2label" in config:
            config["id2label"] = {int(index): name for index, name in config["id2label"].items()}
        if names := inferred.get("names"):
            self._check_classes(config.setdefault("id2label", dict(enumerate(names))), config.get("num_labels"))
        if "id2label" in config:
            config.setdefault("label2id", {name: index for index, name in config["id2label"].items()})
            config.setdefault("num_labels", len(config["id2label"]))
        config = {**{key: value for key, value in inferred.items() if key != "names"}, **config}
        is_regression = inferred.get("problem_type") == config.get("problem_type") == "regression"
        if is_regression and config["num_labels"] != inferred["num_labels"]:
            raise ValueError(
                f"the labels are floats, which means regression with {inferred['num_labels']} output(s), but the model "
                f"has {config['num_labels']} classes; convert the labels to integers, or remove num_labels and classes"
            )
        if config.keys() <= {"id2label", "label2id", "num_labels", "problem_type"}:
            config["ignore_mismatched_sizes"] = True  # replaces a head that was trained on other classes
        if "torch_dtype" not in config:
            config.setdefault("dtype", torch.float32)
        with silence_transformers(warnings=self._has_reported_loading):
            model: Any = self._head_class.from_pretrained(self.checkpoint, **config)
        self._has_reported_loading = True
        if self._objective == "causal":
            self._require_causal(model.config)
        if self.head.endswith("ForSequenceClassification") and "pad_token_id" not in config:
            model.config.pad_token_id = self.tokenizer.pad_token_id  # decoders need it to find the last token
        module: nn.Module = model
        return module

    @cached_property
    def tokenizer(self) -> Any:
        """The checkpoint's tokenizer. If it has no padding token, it pads with the end-of-sequence token."""
        tokenizer = import_module("transformers").AutoTokenizer.from_pretrained(self.checkpoint)
        tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
        positions = getattr(self._config, "max_position_embeddings", None) or 0
        limit = min(tokenizer.model_max_length, positions) if positions > 0 else tokenizer.model_max_length
        tokenizer.model_max_length = self.max_length or limit
        return tokenizer

    @cached_property
    def label_config(self) -> dict[str, Any]:
        """The class `names`, `num_labels` and `problem_type`, as far as the training labels imply them.

        This is saved with the model, so that loading the model does not depend on the data.
        """
        config: dict[str, Any] = {"names": list(map(str, self.classes))} if len(self.classes) else {}
        if self._objective not in ("classification", "tagging"):
            return config
        try:
            with seed_rngs(torch.initial_seed(), torch.device("cpu")):  # a random split must not change the weights
                rows: Any = self.data(Split.TRAIN)
            first = next(label for index in range(len(rows)) if (label := self._get_label(rows[index])) != [])
        except Exception:  # this machine may have no data; where data is needed, the error is raised again
            return config
        is_list = isinstance(first, list)
        if not isinstance(first[0] if is_list else first, str):
            return config | self._infer_from_numbers(rows, first)
        if not config:
            labels = (self._get_label(rows[index]) for index in range(len(rows)))
            found = {name for label in labels for name in (label if is_list else [label]) if name}
            known = [name for _, name in sorted(getattr(self._config, "id2label", {}).items())]
            config["names"] = known if found <= set(known) else sorted(map(str, found))
            require_distinct(found - set(known))
        if self._objective == "classification":
            config["problem_type"] = "multi_label_classification" if is_list else "single_label_classification"
        return config

    def _infer_from_numbers(self, rows: Any, first: Any) -> dict[str, Any]:
        """Return `num_labels` and `problem_type` for numeric labels, of which `first` is one."""
        labels = [first]
        if "input_ids" in rows[0] or self.text[0] in rows[0]:  # images and audio are too slow to load
            labels += [self._get_label(rows[index]) for index in range(0, len(rows), 1 + len(rows) // SAMPLED_LABELS)]
        return infer_numeric_config(labels, self._objective, getattr(self._config, "num_labels", 2))

    def collate(self, samples: list[Any]) -> dict[str, Any]:
        """Tokenize, truncate and pad the samples on the right, and build the labels that `head` needs.

        Args:
            samples: Rows of the dataset.

        Returns:
            The model's keyword arguments.

        Raises:
            ValueError: A column is missing, or a label or text is invalid.
        """
        first = samples[0]
        if isinstance(self.text, str) or len(self.text) > 2:
            raise ValueError(
                f"the task's `text` is {self.text!r}, but must be a tuple of one or two columns, such as ('text',)"
            )
        if "input_ids" not in first and self.text[0] not in first:
            inputs = {name: value for name, value in first.items() if name not in self._label_columns}
            if column := next((name for name, value in inputs.items() if isinstance(value, str)), ""):
                raise ValueError(
                    f"there is no column {self.text[0]!r}; if the column {column!r} holds the text, set text = "
                    f"({column!r},) in the task"
                )
            if self._objective in ("causal", "masked") and "messages" in first:
                raise ValueError(
                    f"there is no column {self.text[0]!r}; turn the column 'messages' into text with "
                    "self.tokenizer.apply_chat_template(messages, tokenize=False)"
                )
            return dict(default_collate([{name: row[name] for name in inputs} | self._encode(row) for row in samples]))
        rows = [self._tokenize(row) for row in samples]
        transformers = import_module("transformers")
        if self._objective == "masked" and LABELS not in rows[0]:
            collator = transformers.DataCollatorForLanguageModeling
        elif self._objective == "tagging":
            collator = transformers.DataCollatorForTokenClassification
        elif self._objective != "classification" and isinstance(rows[0].get(LABELS), list):
            # Also for causal models: DataCollatorForLanguageModeling ignores every EOS token if EOS is the padding.
            collator = transformers.DataCollatorForSeq2Seq
        else:
            collator = transformers.DataCollatorWithPadding
        return dict(collator(self._right_padding_tokenizer)(rows))

    def loss(self, model: nn.Module, batch: Any) -> Weighted:
        """Compute the model's own loss.

        Args:
            model: The model.
            batch: A batch from `collate`.

        Returns:
            The mean loss, weighted by the number of labeled samples or tokens.
        """
        return self._forward(model, batch)[0]

    def metrics(self, model: nn.Module, batch: Any) -> Mapping[str, MetricValue]:
        """Compute the loss and, for classes and answer spans, the accuracy.

        Args:
            model: The model.
            batch: A batch from `collate`.

        Returns:
            `loss` and `accuracy`. A multi-label sample or an answer span counts only if all of it is correct.
        """
        loss, outputs, labels = self._forward(model, batch)
        accuracy: MetricValue = None
        if self._objective == "answering":
            spans = torch.stack([outputs.start_logits.argmax(1), outputs.end_logits.argmax(1)], dim=1)
            accuracy = (spans == labels).all(1).double().mean()
        elif self._objective == "tagging":
            accuracy = compute_accuracy(outputs.logits.transpose(1, 2), labels)
        elif labels.dim() == 1:
            accuracy = compute_accuracy(outputs.get("logits"), labels)
        elif self._objective == "classification" and _get_config(model).problem_type == "multi_label_classification":
            accuracy = ((outputs.logits > 0) == (labels > 0.5)).all(1).double().mean()
        return {"loss": loss} if accuracy is None else {"accuracy": accuracy, "loss": loss}

    def predict(self, model: nn.Module, batch: Any) -> Mapping[str, Any]:
        """Compute the columns that suit `head`: class names, tags, an answer, generated text or a loss per sample.

        Args:
            model: The model.
            batch: A batch from `collate`, with or without labels.

        Returns:
            The columns by name.
        """
        config, labels = _get_config(model), batch.get(LABELS)
        if labels is not None and self._class_ids:
            labels = renumber(labels, list(self._class_ids), config.id2label)
        inputs = {name: value for name, value in batch.items() if name not in (LABELS, *SPAN)}
        return predict_batch(self, model, config, inputs, labels)

    def _restore_labels(self, labels: str) -> None:
        if labels:
            self.label_config = json.loads(labels)
            self._has_reported_loading = True  # the file replaces the newly initialized weights

    def _is_unlabeled(self, row: Mapping[str, Any]) -> bool:
        """Return whether a row is to be predicted and has no label, which is then no error."""
        return self._predicted_targets is not None and self._get_label(row) in (None, "")

    @property
    def _objective(self) -> str:
        return get_objective(self.head)

    @property
    def _head_class(self) -> Any:
        return getattr(import_module("transformers"), self.head)

    @property
    def _label_columns(self) -> tuple[str, ...]:
        return (self.target,) if self.target else ("label", LABELS)

    @cached_property
    def _config(self) -> Any:
        """The checkpoint's configuration, or None if it has only a tokenizer or needs custom code."""
        try:
            return import_module("transformers").AutoConfig.from_pretrained(self.checkpoint, trust_remote_code=False)
        except (OSError, ValueError):
            return None

    @cached_property
    def _right_padding_tokenizer(self) -> Any:
        """A copy of the tokenizer for training. Left padding would shift positions by the other texts' lengths."""
        tokenizer = deepcopy(self.tokenizer)
        tokenizer.padding_side = "right"
        return tokenizer

    @cached_property
    def _is_byte_level(self) -> bool:
        backend = getattr(self.tokenizer, "backend_tokenizer", None)
        return "ByteLevel" in str(getattr(backend, "pre_tokenizer", ""))

    @cached_property
    def _input_columns(self) -> frozenset[str]:
        """The columns that the model's `forward` names. As in transformers' Trainer, others are dropped."""
        model_class = getattr(self._head_class, "_model_mapping", {}).get(type(self._config), self._head_class)
        accepted = inspect.signature(model_class.forward).parameters if hasattr(model_class, "forward") else SPAN
        return frozenset((*self.tokenizer.model_input_names, *accepted)) - {LABELS}

    @cached_property
    def _class_ids(self) -> Mapping[str, int]:
        return {name: index for index, name in enumerate(self.label_config.get("names", ()))}

    @cached_property
    def _has_integer_names(self) -> bool:
        return len(self.classes) > 0 and all(str(name).removeprefix("-").isdigit() for name in self.classes)

    def _require_causal(self, config: Any) -> None:
        """Reject models that would learn to copy: encoders see later tokens, and BART's kin do not shift labels."""
        is_encoder = type(config) in import_module("transformers").MODEL_FOR_MASKED_LM_MAPPING
        if getattr(self._config, "is_encoder_decoder", False):
            fix = 'head = "AutoModelForSeq2SeqLM" in the task'
        elif is_encoder and not getattr(config, "is_decoder", True):
            fix = 'head = "AutoModelForMaskedLM" in the task, or is_decoder: true under `model` in the spec'
        else:
            return
        raise ValueError(
            f"{self.checkpoint} is not a causal language model, so next-token training would only teach it to copy "
            f"its input; set {fix}"
        )

    def _check_classes(self, id2label: Mapping[int, str], num_labels: int | None) -> None:
        names, given = list(self._class_ids), [name for _, name in sorted(id2label.items())]
        if missing := [name for name in names if name not in given]:
            raise ValueError(f"id2label lacks the label {missing[0]!r}; add it, or remove id2label")
        if num_labels not in (None, len(given)):
            raise ValueError(f"num_labels is {num_labels}, but there are {len(given)} classes; remove num_labels")
        if given != names and (type(self).loss, type(self).metrics) != (HuggingFaceTask.loss, HuggingFaceTask.metrics):
            raise ValueError(
                f"the task numbers the classes in the order {names}, which differs from the model's id2label; set "
                f"classes = {given} in the task"
            )

    def _get_label(self, row: Mapping[str, Any]) -> Any:
        """Return a row's label as Python values, or None."""
        label = next((row[name] for name in self._label_columns if name in row), None)
        label = list(label) if isinstance(label, tuple) else to_python(label)
        return None if isinstance(label, float) and isnan(label) else label  # pandas' missing value

    def _encode(self, row: Mapping[str, Any]) -> dict[str, Any]:
        """Return the labels of a row, with class names replaced by ids."""
        if self._is_unlabeled(row):
            return {}
        if self._objective not in ("classification", "tagging"):
            return next(({LABELS: row[name]} for name in self._label_columns if name in row), {})
        label = self._get_label(row)
        if label is None or label == "":
            raise ValueError(
                f"a row has no label in the column {self._label_columns[0]!r}; its columns are {list(row)}. Remove "
                "unlabeled rows, or name the label column with `target` in the task"
            )
        if not isinstance(label, list):
            return {LABELS: get_class_id(label, self._class_ids, numbers_are_names=self._has_integer_names)}
        are_names = self._has_integer_names and self._objective == "tagging"  # otherwise a multi-hot vector
        ids = [get_class_id(item, self._class_ids, numbers_are_names=are_names) for item in label]
        if self._objective == "tagging":
            return {LABELS: ids}
        if all(isinstance(item, str) for item in label):
            ids = [index in ids for index in range(len(self._class_ids))]
        elif any(isinstance(item, int) and item not in (0, 1) for item in label) and float not in map(type, label):
            raise ValueError(
                f"a row has the labels {label}, which could be class ids or regression targets. For multi-label "
                "classification, give class names or a multi-hot list of 0s and 1s. For regression, give floats"
            )
        return {LABELS: torch.tensor(ids, dtype=torch.float32)}

    def _tokenize(self, row: Mapping[str, Any]) -> dict[str, Any]:
        """Return the unpadded model inputs and labels of a row."""
        if self._objective != "answering":  # answer labels are token positions, which stripping would shift
            row = strip_left_padding(row, () if self._objective in TOKEN_OBJECTIVES else self._label_columns)
        label = self._encode(row).get(LABELS)
        if "input_ids" not in row:
            texts = [row[column] for column in self.text]
            if invalid := [column for column in self.text if not isinstance(row[column], str | list)]:
                raise ValueError(f"the column {invalid[0]!r} has the value {row[invalid[0]]!r}, but must hold text")
            words = isinstance(texts[0], list)
            if words and self._is_byte_level:  # in running text, a word's first token includes the space before it
                texts = [[*text[:1], *(f" {word}" for word in text[1:])] for text in texts]
            tokens = self.tokenizer(*texts, truncation=True, is_split_into_words=words)
            if words and self._objective == "tagging" and label is not None:
                label = align_word_labels(label, tokens.word_ids(), len(texts[0]))
            row = {**row, **tokens}
        elif self.max_length and len(row["input_ids"]) > self.max_length:
            raise ValueError(
                f"a row has {len(row['input_ids'])} input_ids, but max_length is {self.max_length}; truncate the texts "
                "when you tokenize them, or remove max_length"
            )
        inputs = {name: to_python(value) for name, value in row.items() if name in self._input_columns}
        is_plain_text = self._objective == "causal" and not self.target  # the tokens are also the labels
        if self._is_unlabeled(row) and not is_plain_text:
            return inputs
        if self._objective == "answering":
            if not all(name in inputs for name in SPAN):
                raise ValueError(
                    f"{self.head} needs the indices of the answer's first and last token; add the columns "
                    f"{' and '.join(SPAN)}"
                )
            return inputs
        label = self._make_token_labels(inputs, to_python(label))
        return inputs if label is None else {**inputs, LABELS: label}

    def _make_token_labels(self, inputs: dict[str, Any], label: Any) -> Any:
        """Return the labels of a tokenized row; None lets the collator mask it. A completion is added to `inputs`."""
        ids = inputs["input_ids"]
        if self._objective in TOKEN_OBJECTIVES and isinstance(label, list):
            if len(label) != len(ids):
                raise ValueError(f"a row has {len(label)} labels for {len(ids)} tokens; give one label per token")
            return label
        if self._objective == "masked":
            return None
        if self._objective == "causal" and not self.target:
            mask = inputs.get("attention_mask", [1] * len(ids))
            return [token if attended else IGNORE_INDEX for token, attended in zip(ids, mask, strict=True)]
        if label is None:
            raise ValueError(
                f"{self.head} needs labels, but a row has none in the column {self._label_columns[0]!r}. Set `target` "
                'in the task to the column that holds the labels or the target text, as in target = "summary"'
            )
        if self._objective == "causal":
            prompt, completion = self._fit_completion(ids, label)
            inputs.clear()
            inputs["input_ids"] = [*prompt, *completion]
            return [*[IGNORE_INDEX] * len(prompt), *completion]
        return self.tokenizer(text_target=label, truncation=True)["input_ids"] if isinstance(label, str) else label

    def _fit_completion(self, prompt: list[int], text: str) -> tuple[list[int], list[int]]:
        """Return the tokens of a prompt and its completion. As in a pair of texts, the longer is truncated first."""
        completion = [*self.tokenizer(text, add_special_tokens=False)["input_ids"], self.tokenizer.eos_token_id]
        limit = self.tokenizer.model_max_length
        if len(prompt) + len(completion) > limit:
            self._warn_once(
                f"some prompts and completions together exceed max_length ({limit}), and are truncated. "
                "To keep them whole, raise max_length in the task."
            )
        length = max(limit - len(completion), limit // 2)
        prompt = prompt[-length:] if self.tokenizer.truncation_side == "left" else prompt[:length]
        return prompt, completion[: limit - len(prompt)]

    def _forward(self, model: nn.Module, batch: Mapping[str, Any]) -> tuple[Weighted, Any, Tensor]:
        """Return the loss, the outputs, and the labels in the model's numbering."""
        if self._objective == "answering":
            outputs, spans = model(**batch), torch.stack([batch[name] for name in SPAN], dim=1)
            return Weighted(outputs.loss, len(spans)), outputs, spans
        labels = batch.get(LABELS)
        if labels is None and self._objective == "causal":  # from a custom `collate`
            labels = batch["input_ids"].masked_fill(batch["attention_mask"] == 0, IGNORE_INDEX)
        if labels is None:
            raise ValueError(
                f"{self.head} needs labels, but the batch has only {list(batch)}; return `labels` from `collate`"
            )
        if self._objective in ("classification", "tagging") and not labels.is_floating_point():
            config = _get_config(model)
            if config.num_labels > 1 and getattr(config, "problem_type", None) != "regression":
                require_class_ids(labels, len(self._class_ids) or config.num_labels)
        if self._class_ids:
            labels = renumber(labels, list(self._class_ids), _get_config(model).id2label)
        outputs = model(**{**batch, LABELS: labels})
        predicted = labels[:, 1:] if self._objective == "causal" else labels
        return Weighted(outputs.loss, count_cross_entropy_targets(predicted, len(labels))), outputs, labels


def _get_config(model: nn.Module) -> Any:
    """Return the configuration of a transformers model, which may be inside a wrapper."""
    return next(module.config for module in model.modules() if hasattr(module, "config"))
