"""A Task for Hugging Face transformers models."""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from copy import deepcopy
from functools import cached_property
from importlib import import_module
from math import isnan
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from ripieno._shared.warning_kinds import Warn
from ripieno.trainers.errors import PredictionsInvalid
from ripieno.trainers.model_interface import ModelInterface, find_order, list_label_names
from ripieno.trainers.rng_seeding import seed_shared_rngs
from ripieno.trainers.standalone_predictor import INDEPENDENT_LOGITS, LOGITS, MULTI_LABEL, VALUES, load_processor
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.example_model_inputs import record_call
from ripieno.trainers.tasks.huggingface_interface import restore_preprocessing
from ripieno.trainers.tasks.huggingface_labels import (
    align_head,
    find_dataset_classes,
    get_class_id,
    infer_numeric_config,
    renumber,
    require_class_ids,
    require_distinct,
    to_python,
)
from ripieno.trainers.tasks.huggingface_predictions import predict_batch
from ripieno.trainers.tasks.huggingface_rows import (
    LABELS,
    MEDIA_INPUTS,
    SPAN,
    RowInvalid,
    collate_rows,
    find_inputs,
    read_row,
)
from ripieno.trainers.tasks.metrics import (
    IGNORE_INDEX,
    MetricValue,
    Weighted,
    compute_accuracy,
    count_cross_entropy_targets,
)
from ripieno.trainers.tasks.model_outputs import get_config, get_logits
from ripieno.trainers.tasks.task_base_class import Task

ROWS = "ripieno_rows"  # the entry of a batch with its samples, from which `predict` takes their texts
SAMPLED_MEDIA = 200  # images and audio are slow to load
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


@contextmanager
def _disable_cache(model: nn.Module) -> Iterator[None]:
    """Turn `use_cache` off in the configurations, as transformers' Trainer does. A wrapper may not pass it on."""
    configs = (vars(module).get("config") for module in model.modules())
    caching: list[Any] = [config for config in configs if getattr(config, "use_cache", None) is True]
    try:
        for config in caching:
            config.use_cache = False
        yield
    finally:
        for config in caching:
            config.use_cache = True


class HuggingFaceTask(Task):
    """A task that fine-tunes a pretrained transformers model. Subclasses set `checkpoint` and define `data`.

    A sample is a mapping, as in the `datasets` library. It has text columns, chat `messages`, an `image`, an `audio` or
    model inputs such as `input_ids`, and the labels that `head` needs. transformers' collators build the batches.
    """

    checkpoint: str
    """A folder, or a model name on the Hugging Face Hub. Every worker reads it."""

    head: str = "AutoModelForSequenceClassification"
    """The name of the transformers class that loads the checkpoint."""

    text: tuple[str, ...] = ("text",)
    """The column to tokenize, or two columns that form a pair."""

    media_column: str = ""
    """The column with the image or audio: a path, bytes or a decoded value. The default is `image` or `audio`."""

    chat_template: str = ""
    """A Jinja template for conversations. The default is the tokenizer's."""

    target: str = ""
    """The column with the labels or the target text. The default is `label` or `labels`."""

    classes: Sequence[str | int] = ()
    """The class names in order of their ids. The default is the dataset's own, or its sorted string labels.

    If all names are integers, an integer label is a name and not an id.
    """

    max_length: int | None = None
    """The number of tokens at which texts are truncated. The default is the model's limit."""

    generation: Mapping[str, Any] = {"max_new_tokens": 64, "do_sample": False}
    """The arguments of the model's `generate`, with which `predict` writes text."""

    _has_earlier_model = False  # restored from a file without an interface, which may omit an unaligned head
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
        if (names := inferred.get("id_names")) and config.get("num_labels", len(names)) == len(names):
            config.setdefault("id2label", dict(enumerate(names)))  # unlike string labels, ids fit any names
        if names := inferred.get("names"):
            self._check_classes(config.setdefault("id2label", dict(enumerate(names))), config.get("num_labels"))
        if "id2label" in config:
            config.setdefault("label2id", {name: index for index, name in config["id2label"].items()})
            config.setdefault("num_labels", len(config["id2label"]))
        config = {
            **{key: value for key, value in inferred.items() if key not in ("names", "id_names", "numbered")},
            **config,
        }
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
        if self._aligns_classes and self._objective in ("classification", "tagging"):
            align_head(
                model, self._checkpoint_classes, numbered=bool(inferred.get("numbered")) and "id2label" not in config
            )
        if self._objective == "causal":
            self._require_causal(model.config)
        if self.head.endswith("ForSequenceClassification") and not self._media_kind and "pad_token_id" not in config:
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
        if self.chat_template and isinstance(self.chat_template, str):
            tokenizer.chat_template = self.chat_template
        return tokenizer

    @cached_property
    def processor(self) -> Any:
        """The checkpoint's image processor or audio feature extractor."""
        with silence_transformers():
            return load_processor(self._media_kind, self.checkpoint)

    def preprocess_row(self, row: dict[str, Any]) -> Mapping[str, Any]:
        """Prepare one row before it is tokenized, in training, in evaluation and in `predict` on new files.

        Args:
            row: A copy of the row. In new files, it may have no label.

        Returns:
            The row with its changes, such as a prompt around its text. The default changes nothing.
        """
        return row

    @cached_property
    def label_config(self) -> dict[str, Any]:
        """The class `names`, `num_labels` and `problem_type`, as far as the training labels imply them.

        This is saved with the model, so that loading the model does not depend on the data.
        """
        config: dict[str, Any] = {"names": list(map(str, self.classes))} if len(self.classes) else {}
        if self._objective not in ("classification", "tagging"):
            return config
        try:
            # A random split must not change the weights.
            with seed_shared_rngs(torch.initial_seed(), torch.device("cpu")):
                rows: Any = self.data(Split.TRAIN)
            first = next(
                label for index in range(len(rows)) if (label := self._get_label(read_row(self, rows[index]))) != []
            )
        except Exception:  # this machine may have no data; where data is needed, the error is raised again
            return config
        is_list = isinstance(first, list)
        if not isinstance(first[0] if is_list else first, str):
            return config | self._infer_from_numbers(rows, first)
        if not config:
            labels = (self._get_label(read_row(self, rows[index])) for index in range(len(rows)))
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
        is_text = find_inputs(self, read_row(self, rows[0]))[0] in ("text", "tokens")
        if is_text or self._aligns_classes:
            step = 1 + len(rows) // (SAMPLED_LABELS if is_text or isinstance(rows, list) else SAMPLED_MEDIA)
            labels += [self._get_label(read_row(self, rows[index])) for index in range(0, len(rows), step)]
        config = infer_numeric_config(labels, self._objective, getattr(self._config, "num_labels", 2))
        if len(self.classes) or not self._aligns_classes or config.get("problem_type") == "regression":
            return config
        names, known = find_dataset_classes(rows, self._label_columns), self._checkpoint_classes
        ids = [
            item
            for label in labels
            for item in (label if isinstance(label, list) else [label])
            if isinstance(item, int)
        ]
        if not ids and "problem_type" not in config:
            return config
        count = config["num_labels"] if "problem_type" in config else max(ids) + 1
        if len(names) >= count:
            size = config.get("num_labels", getattr(self._config, "num_labels", 2))  # a larger head keeps its rows
            return {**config, "id_names": [*names, *(f"LABEL_{index}" for index in range(len(names), size))]}
        if len(known) == count:
            self._warn_once(
                Warn.AS_WRITTEN.text(
                    f"the labels are numbers, which are taken to mean the checkpoint's classes {known[:10]}. To "
                    "confirm or change that, set `classes` in the task."
                )
            )
        return {**config, "numbered": True} if len(known) > count else config

    def collate(self, samples: list[Any]) -> dict[str, Any]:
        """Tokenize, truncate and pad the samples on the right, and build the labels that `head` needs.

        Args:
            samples: Rows of the dataset.

        Returns:
            The model's keyword arguments.

        Raises:
            ValueError: A column is missing, or a label or text is invalid.
        """
        batch = collate_rows(self, samples)
        is_default = not (self._overrides("predict") or self._overrides("collate"))
        predicts = self._predicted_targets is not None and is_default
        reads_texts = self._objective in ("causal", "answering")
        if predicts and reads_texts:
            batch[ROWS] = [read_row(self, sample) for sample in samples]
        return batch

    def sample_costs(self, data: Dataset[Any]) -> Sequence[float] | Tensor | None:
        """Count each row's tokens, if the run's training groups rows by length.

        Unless this method is overridden, Ripieno tokenizes only the rows that a worker needs, also in evaluation.

        Args:
            data: A split.

        Returns:
            The lengths, including a separate target's. None without `rebatch`, and for images and audio.

        Raises:
            ValueError: A row cannot be tokenized.
        """
        if self._compute.rebatch is None:
            return None
        lengths = []
        with seed_shared_rngs(0, torch.device("cpu")):  # `preprocess_row` may draw random numbers
            for index in range(len(data)):  # type: ignore[arg-type]
                try:
                    batch = self.collate([data[index]])
                except RowInvalid as error:
                    raise RowInvalid(index, error.problem) from error
                if (length := self._count_length(batch)) is None:
                    return None
                lengths.append(length)
        return lengths

    @property
    def _counts_lengths(self) -> bool:
        return not (self._overrides("sample_costs") or self._media_kind)

    def _count_length(self, batch: Any) -> int | None:
        if not isinstance(batch, Mapping) or "input_ids" not in batch:
            return None
        names = ("input_ids", LABELS) if self._objective == "seq2seq" else ("input_ids",)
        return sum(batch[name].numel() for name in names if name in batch)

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
        loss, outputs, labels = self._forward(model, batch, evaluates=True)
        accuracy: MetricValue = None
        if self._objective == "answering":
            spans = torch.stack([outputs.start_logits.argmax(1), outputs.end_logits.argmax(1)], dim=1)
            accuracy = (spans == labels).all(1).double().mean()
        elif self._objective == "tagging":
            accuracy = compute_accuracy(outputs.logits.transpose(1, 2), labels)
        elif labels.dim() == 1:
            accuracy = compute_accuracy(outputs.get("logits"), labels)
        elif self._objective == "classification" and get_config(model).problem_type == "multi_label_classification":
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
        config, labels = get_config(model), batch.get(LABELS)
        if labels is not None and self._class_ids:
            labels = renumber(labels, list(self._class_ids), config.id2label)
        inputs = {name: value for name, value in batch.items() if name not in (LABELS, ROWS, *SPAN)}
        return predict_batch(self, model, config, inputs, labels, batch.get(ROWS, ()))

    def _align_targets(self, model: nn.Module, batch: Any) -> Any:
        if not isinstance(batch, Mapping) or self._has_custom_targets:
            return super()._align_targets(model, batch)
        if self._objective not in ("classification", ""):
            raise PredictionsInvalid(
                f"{type(self).__name__}.head is {self.head}, which predicts tokens instead of a class or numbers for "
                "each row. Merge the models' weights instead, for example with `method: uniform`"
            )
        labels = batch.get(LABELS)
        if labels is None:
            return None
        if self._class_ids:
            return renumber(labels, list(self._class_ids), get_config(model).id2label)
        return labels.float() if get_config(model).problem_type == "regression" else labels

    def _compute_outputs(self, model: nn.Module, batch: Any) -> Any:
        """Return the logits or, for several labels per row, their probabilities."""
        if not isinstance(batch, Mapping):
            return super()._compute_outputs(model, batch)
        if self._overrides("metrics") and not self._media_kind:
            call = record_call(self, model, dict(batch), by_metrics=True)
            outputs = model(*call.args, **call.kwargs)
        else:
            outputs = self._call_model(model, {name: value for name, value in batch.items() if name != LABELS})
        logits = get_logits(outputs).float()
        return logits.sigmoid() if get_config(model).problem_type == MULTI_LABEL else logits

    def _restore(self, labels: dict[str, Any] | None, interface: ModelInterface) -> None:
        super()._restore(labels, interface)
        self._has_earlier_model = labels is not None and not (interface.task or interface.kind)
        if labels is None and interface.classes and self._compute.predicts:  # a folder that transformers wrote
            key = "names" if "names" in self.label_config else "id_names"
            labels = {**self.label_config, key: interface.classes, "num_labels": len(interface.classes)}
        if labels is not None:
            self.label_config = labels
            self._has_reported_loading = True  # the file replaces the newly initialized weights
        restore_preprocessing(self, interface)

    def _overrides(self, method: str) -> bool:
        return getattr(type(self), method) is not getattr(HuggingFaceTask, method)

    @property
    def _has_custom_loss(self) -> bool:
        return self._overrides("loss")

    def _imply_output_kind(self, model: nn.Module) -> str:
        config = next((module.config for module in model.modules() if hasattr(module, "config")), None)
        problem = getattr(config, "problem_type", None)
        if problem == MULTI_LABEL:
            return INDEPENDENT_LOGITS
        if problem == "regression" or getattr(config, "num_labels", 0) == 1:
            return "" if self._has_custom_loss else VALUES
        return "" if self._has_custom_loss else LOGITS

    @property
    def _aligns_classes(self) -> bool:
        return not self._has_earlier_model

    @property
    def _checkpoint_classes(self) -> list[str]:
        return list_label_names(getattr(self._config, "id2label", None))

    @property
    def _media_kind(self) -> str:
        """The raw input of a classifier, "image" or "audio", or ""."""
        if self._objective != "classification":
            return ""
        if self.head.endswith("ForSequenceClassification"):  # also the name of some audio models
            return "audio" if getattr(self._head_class, "main_input_name", "") in MEDIA_INPUTS["audio"] else ""
        return "image" if self.head.endswith("ForImageClassification") else "audio"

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
        except OSError, ValueError:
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

    def _read_class(self, row: Mapping[str, Any], by: str) -> Any:
        if by and by in row:
            return row[by]
        prepared = read_row(self, row)
        return prepared.get(by) if by else self._get_label(prepared)

    def _get_label(self, row: Mapping[str, Any]) -> Any:
        """Return a row's label as Python values, or None."""
        label = next((row[name] for name in self._label_columns if name in row), None)
        label = list(label) if isinstance(label, tuple) else to_python(label)
        return None if isinstance(label, float) and isnan(label) else label  # pandas' missing value

    def _call_model(self, model: nn.Module, inputs: Mapping[str, Any]) -> Any:
        """Call the model. Audio clips are evaluated one by one, as in serving, since padding changes results."""
        is_padded = self._media_kind == "audio" and "input_values" in inputs and "attention_mask" in inputs
        if not is_padded or self._compute.shards_weights:
            with self._omit_cache(model):
                return model(**inputs)
        parts = [
            model(**{name: x[row, None] if name == LABELS else x[row, None, :length] for name, x in inputs.items()})
            for row, length in enumerate(inputs["attention_mask"].sum(1).tolist())
        ]
        loss = torch.stack([part.loss for part in parts]).mean() if LABELS in inputs else None
        return type(parts[0])(loss=loss, logits=torch.cat([part.logits for part in parts]))

    def _omit_cache(self, model: nn.Module) -> AbstractContextManager[None]:
        """Keep no keys and values in a pass without gradients, where they would outweigh all other activations."""
        if torch.is_grad_enabled():
            return nullcontext()
        return _disable_cache(model)

    def _renumber_ids(self, label: Any) -> Any:
        """Convert the data's class ids to those of a trained model, which may order the classes differently."""
        if not self._trained.classes or self._has_integer_names:
            return label
        if isinstance(label, list) and self._objective == "tagging":
            return [*map(self._renumber_ids, label)]
        names = self.label_config.get("names") or self.label_config.get("id_names")
        if not names or {*names}.isdisjoint(self._own_classes):  # such as "neg" and "NEGATIVE"
            return label
        if isinstance(label, list) and len(label) == len(order := find_order(self._own_classes, names)):
            return [label[index] for index in order]
        if type(label) is not int or not 0 <= label < len(self._own_classes):
            return label
        return get_class_id(
            self._own_classes[label], {name: i for i, name in enumerate(names)}, numbers_are_names=False
        )

    @cached_property
    def _own_classes(self) -> list[str]:
        names: Sequence[Any] = self.classes
        if not len(names) and self._predicted_targets is not None:
            names = self._predicted_targets.classes
        if not len(names):
            with suppress(Exception), seed_shared_rngs(0, torch.device("cpu")):  # this machine may have no data
                names = find_dataset_classes(self.data(Split.TRAIN), self._label_columns)
        return [*map(str, names)]

    def _forward(
        self, model: nn.Module, batch: Mapping[str, Any], *, evaluates: bool = False
    ) -> tuple[Weighted, Any, Tensor]:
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
            config = get_config(model)
            if config.num_labels > 1 and getattr(config, "problem_type", None) != "regression":
                require_class_ids(labels, len(self._class_ids) or config.num_labels)
        if self._class_ids:
            labels = renumber(labels, list(self._class_ids), get_config(model).id2label)
        inputs = {**batch, LABELS: labels}
        if evaluates:
            outputs = self._call_model(model, inputs)
        else:
            with self._omit_cache(model):
                outputs = model(**inputs)
        predicted = labels[:, 1:] if self._objective == "causal" else labels
        return Weighted(outputs.loss, count_cross_entropy_targets(predicted, len(labels))), outputs, labels
