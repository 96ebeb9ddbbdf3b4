"""Prediction from raw inputs with an exported model: `Predictor(folder).predict(rows)`.

This file is copied into exported and logged models, so it must not import Ripieno. Training decodes its inputs with the
same functions.
"""

from __future__ import annotations

import base64
import json
import os
from collections.abc import Mapping, Sequence
from importlib import import_module
from io import BytesIO
from math import log, prod
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

INTERFACE_FILE, GRAPH_FILE = "ripieno.json", "model.pt2"
PREPARED = "prepared"  # the key of a request whose array bypasses a table's transform
MAX_ANSWER_TOKENS = 30  # as in transformers' question-answering pipeline

ENSEMBLE_FILE, MEMBER_FOLDER = "ensemble.json", "member-{}"
MULTI_LABEL = "multi_label_classification"
LOGITS, LOG_PROBABILITIES, PROBABILITIES = "logits", "log_probabilities", "probabilities"
INDEPENDENT_LOGITS, VALUES, UNKNOWN_OUTPUTS = "independent_logits", "values", "unknown"
"""What a model returns; see `Task.output_kind`."""

MIN_PROBABILITY = 1e-12
"""Lower bound on probabilities before taking logarithms, so that one zero cannot dominate the loss."""

CHAT_COLUMNS = ("messages", "conversations")
ROLES = ("system", "user", "assistant", "tool")
SHAREGPT_ROLES = {
    "system": "system",
    "human": "user",
    "user": "user",
    "gpt": "assistant",
    "chatgpt": "assistant",
    "assistant": "assistant",
    "model": "assistant",
    "function_call": "assistant",
    "observation": "tool",
    "function_response": "tool",
    "tool": "tool",
}
SCHEMA_KEYS = ("type", "description", "parameters", "properties", "required", "items", "enum")
"""Keys that are never null in a tool's JSON schema."""

NAMESPACES = {"torch": torch, "functional": torch.nn.functional, "Tensor": Tensor}
OPERATIONS = frozenset(
    """
    abs add amax amin and arcsinh as_tensor asinh avg_pool2d bool bucketize cat ceil chunk clamp clamp_max clamp_min
    clip clone column_stack concat contiguous cos detach div divide double eq exp expand expm1 flatten flip float floor
    floor_divide floordiv ge getitem gt hstack index_select int interpolate invert isfinite isnan le linear log log10
    log1p log2 long lt masked_fill matmul max maximum mean min minimum mm movedim mul multiply nan_to_num ne neg norm
    normalize one_hot ones_like or pad permute pow rdiv reciprocal relu remainder repeat reshape round rpow rsqrt rsub
    setitem sigmoid sign sin softmax split sqrt square squeeze stack std stft sub subtract sum tanh to transpose
    true_divide truediv unbind unflatten unsqueeze var view where zeros_like
    """.split()  # noqa: SIM905
)
"""The functions that a recorded transform may call, so that a model file cannot run arbitrary code."""


def run_steps(steps: Sequence[Any], inputs: Sequence[Tensor]) -> list[Tensor]:
    """Apply a recorded transform to a batch of input columns. Raises ValueError for an unknown operation.

    A step is [namespace, function, args, kwargs], and appends its results to the numbered values, which start as the
    inputs. The last entry lists the outputs.
    """
    values = [tensor.clone() for tensor in inputs]

    def decode(item: Any) -> Any:
        match item:
            case {"value": index}:
                return values[index]
            case {"tensor": [content, dtype]}:
                return torch.tensor(content, dtype=decode({"dtype": dtype}))
            case {"dtype": name} if isinstance(dtype := vars(torch).get(name), torch.dtype):
                return dtype
            case {"tuple": parts}:
                return tuple(decode(parts))
            case {"slice": parts}:
                return slice(*decode(parts))
            case {"ellipsis": _}:
                return ...
            case {"rows": _}:
                return len(inputs[0])
        return [*map(decode, item)] if isinstance(item, list) else item

    for namespace, name, args, kwargs in steps[:-1]:
        if name.strip("_") not in OPERATIONS:
            raise ValueError(f"the model's transform calls {name!r}, which is not a supported tensor operation")
        result = getattr(NAMESPACES[namespace], name)(*decode(args), **{k: decode(v) for k, v in kwargs.items()})
        values += result if isinstance(result, tuple | list) else [result]
    return list(decode(steps[-1]))


def restore_targets(steps: Sequence[Any] | None, values: Tensor) -> Tensor:
    """Return a model's outputs or class indices in the targets' own units, given the recorded inverse transform."""
    return run_steps(steps, [values.cpu()])[0] if steps else values


def describe_raw_array(forms: Sequence[Any]) -> tuple[np.dtype[Any], list[int]]:
    """Return the dtype and shape of one array that holds a table's input columns, side by side if there are several."""
    dtype = np.result_type(*("uint8" if name == "image" else name for name, _ in forms))
    return dtype, [-1, *forms[0][1]] if len(forms) == 1 else [-1, sum(prod(shape) for _, shape in forms)]


def _read_bytes(value: Any) -> Any:
    """Return the content of a Path, a base64 string or a `datasets` cell. Other values are returned as they are.

    A string is never a path, because a server must not open the files that a request names.
    """
    value = value["bytes"] if isinstance(value, Mapping) and value.get("bytes") else value
    if isinstance(value, str):
        return base64.b64decode(value)
    return value.read_bytes() if isinstance(value, Path) else value


def open_image(value: Any) -> Any:
    """Return an encoded image as a Pillow image with its EXIF orientation applied. Raises OSError or ValueError."""
    from PIL import Image, ImageOps

    value = _read_bytes(value)
    return ImageOps.exif_transpose(Image.open(BytesIO(value))) if isinstance(value, bytes | bytearray) else value


def decode_pixels(value: Any) -> Tensor:
    """Decode an image to [channels, height, width]: uint8, int32 or float32. A palette image gives its indices."""
    image = open_image(value)
    mode = {"1": "L", "CMYK": "RGB", "YCbCr": "RGB"}.get(image.mode)  # their channels are ambiguous in an array
    pixels = np.array(image.convert(mode) if mode else image)
    if pixels.dtype.kind == "u" and pixels.itemsize > 1:  # torch has few operations for uint16
        pixels = pixels.astype(np.int32)
    return torch.from_numpy(pixels[None] if pixels.ndim == 2 else np.ascontiguousarray(pixels.transpose(2, 0, 1)))


def decode_audio(value: Any, sampling_rate: int) -> Any:
    """Return an audio file or {array, sampling_rate} as mono float32 at this rate. Raises OSError or ValueError."""
    value = _read_bytes(value)
    if isinstance(value, bytes | bytearray) and value.startswith(b"RIFF"):
        rate, samples = import_module("scipy.io.wavfile").read(BytesIO(value))
    elif isinstance(value, bytes | bytearray):
        rate = sampling_rate
        samples = import_module("transformers.pipelines.audio_utils").ffmpeg_read(bytes(value), rate)
    elif isinstance(value, list | np.ndarray | Tensor):
        raise ValueError("the audio has no sampling rate; give a file, or {'array': …, 'sampling_rate': …}")
    else:
        rate, samples = int(value["sampling_rate"]), np.asarray(value["array"])
    if not samples.size:
        raise ValueError("the audio has no samples")
    if samples.dtype.kind in "iu":
        samples = samples / 2.0 ** (8 * samples.itemsize - 1) - (samples.dtype.kind == "u")
    samples = samples.mean(int(np.argmin(samples.shape))) if samples.ndim == 2 else samples
    if rate != sampling_rate:
        samples = import_module("scipy.signal").resample_poly(samples, sampling_rate, rate)
    return samples.astype(np.float32)


def load_processor(kind: str, checkpoint: str) -> Any:
    """Return a checkpoint's processor for "image" or "audio"."""
    if kind == "audio":
        return import_module("transformers").AutoFeatureExtractor.from_pretrained(checkpoint)
    return import_module("transformers").AutoImageProcessor.from_pretrained(checkpoint)


def process_media(processor: Any, kind: str, value: Any) -> dict[str, Tensor]:
    """Return the model's inputs for one "image" or "audio", as a batch of one."""
    if kind == "audio":
        rate = processor.sampling_rate
        return dict(processor(decode_audio(value, rate), sampling_rate=rate, return_tensors="pt"))
    image = open_image(value)
    if not isinstance(image, np.ndarray | Tensor):
        image = image.convert("L" if np.shape(getattr(processor, "image_mean", ())) == (1,) else "RGB")
    return dict(processor(image, return_tensors="pt"))


def read_conversation(value: Any, system: Any = None) -> list[dict[str, Any]]:
    """Return a list of messages; a string is one message of the user. Raises ValueError.

    ShareGPT turns are converted. If they have no system message, the text `system` becomes one.
    """
    if isinstance(value, str):
        return [{"role": "user", "content": value}]
    is_padded = _are_turns_padded(value)
    turns = copy_nested(value, keep_nulls=not is_padded)
    if not isinstance(turns, list) or not turns:
        raise ValueError(f"the conversation is {value!r:.60}, but must be a list of one or more messages")
    messages = [_read_message(turn, number) for number, turn in enumerate(turns, 1)]
    if system and isinstance(system, str) and _is_sharegpt(turns[0]) and messages[0]["role"] != "system":
        messages.insert(0, {"role": "system", "content": system})
    return [*map(_fill_message, messages)] if is_padded else messages


def _fill_message(message: Mapping[str, Any]) -> dict[str, Any]:
    """Return a message without null keys, and with "" for a missing content."""
    return {"content": "", **{key: item for key, item in message.items() if item is not None}}


def _is_sharegpt(turn: Any) -> bool:
    return isinstance(turn, Mapping) and "role" not in turn and {"from", "value"} <= turn.keys()


def _is_message(turn: Any) -> bool:
    return isinstance(turn, Mapping) and "role" in turn and bool({"content", "tool_calls"} & turn.keys())


def _read_message(turn: Any, number: int) -> dict[str, Any]:
    if _is_sharegpt(turn):
        turn = _convert_sharegpt(turn, number)
    if not _is_message(turn) or turn["role"] is None or turn.get("content") is turn.get("tool_calls") is None:
        raise ValueError(
            f"message {number} is {turn!r:.60}, but must have the keys 'role' and 'content', or ShareGPT's 'from' and "
            "'value'"
        )
    role = str(turn["role"]).strip().lower()  # a template may leave out the messages of "User"
    return {**turn, "role": role if role in ROLES else turn["role"]}


def _convert_sharegpt(turn: Mapping[str, Any], number: int) -> dict[str, Any]:
    speaker = str(turn["from"]).strip().lower()
    if speaker not in SHAREGPT_ROLES:
        raise ValueError(
            f"message {number} is from {turn['from']!r}, which is not a ShareGPT role; use one of "
            f"{', '.join(SHAREGPT_ROLES)}"
        )
    others = {key: item for key, item in turn.items() if key not in ("from", "value")}
    message = {"role": SHAREGPT_ROLES[speaker], "content": turn["value"], **others}
    if speaker != "function_call":
        return message
    calls = _parse_json(turn["value"], f"the function_call in message {number}")
    calls = calls if isinstance(calls, list) else [calls]
    if not all(isinstance(call, dict) and "name" in call for call in calls):
        raise ValueError(
            f"the function_call in message {number} is {turn['value']!r:.60}, but must have the keys 'name' and "
            "'arguments'"
        )
    return {**message, "content": "", "tool_calls": [{"type": "function", "function": call} for call in calls]}


def _parse_json(value: Any, subject: str) -> Any:
    """Decode a string, and return any other value as it is."""
    try:
        return json.loads(value) if isinstance(value, str) else value
    except json.JSONDecodeError as error:
        raise ValueError(f"{subject} is {value!r:.60}, but must be valid JSON ({error})") from None


def copy_nested(value: Any, *, keep_nulls: bool = True) -> Any:
    """Return a copy that consists of lists and dicts. Without `keep_nulls`, keys whose value is null are removed."""
    if isinstance(value, Mapping):
        kept = (key for key in value if keep_nulls or value[key] is not None)
        return {key: copy_nested(value[key], keep_nulls=keep_nulls) for key in kept}
    if isinstance(value, list | tuple | np.ndarray):
        return [copy_nested(item, keep_nulls=keep_nulls) for item in value]
    return value


def _is_verbatim(value: Any) -> bool:
    """Return whether Ripieno has read a value from a JSON file, so that every null in it was written."""
    return getattr(value, "is_verbatim", False)


def _are_turns_padded(turns: Any) -> bool:
    """Recognize a conversation from Parquet or `datasets`, which give every turn all keys and fill them with nulls."""
    if _is_verbatim(turns) or not isinstance(turns, list | tuple | np.ndarray):
        return False
    if not all(isinstance(turn, Mapping) for turn in turns) or len(set(map(tuple, turns))) > 1:
        return False
    parts = [part for turn in turns if isinstance(turn.get("content"), list | np.ndarray) for part in turn["content"]]
    return any(item is None for entry in (*turns, *parts) if isinstance(entry, Mapping) for item in entry.values())


def _is_schema_padded(value: Any, parent: str = "") -> bool:
    """Recognize such nulls in tool definitions, by a null where a JSON schema allows none."""
    if isinstance(value, list | tuple | np.ndarray):
        return any(map(_is_schema_padded, value))
    if not isinstance(value, Mapping):
        return False
    if any(item is None and (parent == "properties" or key in SCHEMA_KEYS) for key, item in value.items()):
        return True
    return any(_is_schema_padded(item, key) for key, item in value.items() if key not in ("default", "const"))


def get_template_arguments(row: Mapping[str, Any]) -> dict[str, Any]:
    """Return a row's `tools` and `chat_template_kwargs` as arguments of `apply_chat_template`. Raises ValueError."""
    tools = row.get("tools")
    if isinstance(tools, str):
        tools = _parse_json(tools or None, "the column 'tools'")
    else:
        is_padded = _is_schema_padded(tools) or any(_are_turns_padded(row.get(name)) for name in CHAT_COLUMNS)
        tools = copy_nested(tools, keep_nulls=_is_verbatim(tools) or not is_padded)
    extra = row.get("chat_template_kwargs")
    return {"tools": tools, **(copy_nested(extra, keep_nulls=_is_verbatim(extra)) or {})}


def fit_to_template(tokenizer: Any, messages: list[Any], arguments: Mapping[str, Any]) -> list[Any]:
    """Return the messages as they are, or else without null keys and with "" for a missing content.

    Raises:
        ValueError: The chat template rejects both.
    """
    filled = [*map(_fill_message, messages)]
    for candidate in (messages, filled):
        try:
            tokenizer.apply_chat_template(candidate, tokenize=False, **arguments)
        except (import_module("jinja2").TemplateError, TypeError) as error:
            problem = f"the chat template rejects the conversation ({error})"
        else:
            return candidate
    for number, message in enumerate(filled, 1):
        if not isinstance(message["content"], str):
            raise ValueError(
                f"{problem}. The content of message {number} is {message['content']!r:.60}; write it as a string, or "
                "use a template that reads such content"
            )
    raise ValueError(f"{problem}; fix or remove the row")


def encode_chat_prompt(tokenizer: Any, row: Mapping[str, Any], column: str) -> tuple[list[int], str]:
    """Return the tokens that ask for the assistant's turn, and that turn if the conversation ends with it."""
    messages = read_conversation(row[column], row.get("system"))
    answer = _read_answer(messages.pop()) if len(messages) > 1 and messages[-1]["role"] == "assistant" else ""
    arguments = {"add_generation_prompt": True, **get_template_arguments(row)}
    messages = fit_to_template(tokenizer, messages, arguments)
    return tokenizer.apply_chat_template(messages, return_dict=True, **arguments)["input_ids"], answer


def _read_answer(message: Mapping[str, Any]) -> str:
    """Return the text of an assistant's turn, or "" if its weight of 0 says that it is no target."""
    content = message.get("content")
    if content is None or message.get("weight") == 0:
        return ""
    if isinstance(content, list):
        return "".join(str(part.get("text", "") if isinstance(part, dict) else part) for part in content)
    return str(content)


def continue_prompts(model: Any, tokenizer: Any, prompts: Sequence[list[int]], options: Mapping[str, Any]) -> list[str]:
    """Return the text that a causal model adds to each prompt. A text ends where the model's context does."""
    limit, longest = getattr(model.config, "max_position_embeddings", None) or 0, max(map(len, prompts))
    if 0 < limit < longest + (options.get("max_new_tokens") or 0) or not all(prompts):
        if len(prompts) > 1:
            return [continue_prompts(model, tokenizer, [prompt], options)[0] for prompt in prompts]
        if not 0 < longest < limit:
            return [""]
        options = {**options, "max_new_tokens": limit - longest}
    padded = tokenizer.pad({"input_ids": list(prompts)}, padding_side="left", return_tensors="pt")
    inputs = {name: padded[name].to(next(model.parameters()).device) for name in ("input_ids", "attention_mask")}
    generated = model.generate(**inputs, **{"pad_token_id": tokenizer.pad_token_id, **options}).cpu()
    return list(tokenizer.batch_decode(generated[:, longest:], skip_special_tokens=True))


def find_span(start_logits: Tensor, end_logits: Tensor, allowed: Tensor) -> tuple[int, int, float]:
    """Return the first and last token of one sample's most likely answer, and its probability."""
    starts, ends = (
        logits.float().masked_fill(~allowed, -torch.inf).softmax(0) for logits in (start_logits, end_logits)
    )
    probability, index = torch.outer(starts, ends).triu().tril(MAX_ANSWER_TOKENS - 1).flatten().max(0)
    return *divmod(int(index), len(allowed)), float(probability)


def extract_answer(start_logits: Tensor, end_logits: Tensor, tokens: Any, texts: Sequence[str]) -> tuple[Any, ...]:
    """Return the answer as it is written in the last of the tokenized texts, followed by the result of `find_span`."""
    inside = torch.tensor([part == len(texts) - 1 for part in tokens.sequence_ids()])
    starts, ends = start_logits[: len(inside)], end_logits[: len(inside)]
    if not inside.any() or (not inside[0] and starts.argmax() == ends.argmax() == 0):  # unanswerable
        return "", 0, 0, float(starts.softmax(0)[0] * ends.softmax(0)[0])
    start, end, probability = find_span(starts, ends, inside)
    return texts[-1][tokens.token_to_chars(start).start : tokens.token_to_chars(end).end], start, end, probability


def combine_outputs(parts: Sequence[Tensor], weights: Tensor, *, is_regression: bool) -> Tensor:
    """Return an ensemble's values or log-probabilities, given its members' outputs.

    `weights` is [members] for a mean, or [members + 1, outputs] for stacking, with the constant in the last row.
    """
    shape = parts[0].shape
    if not is_regression:
        parts = [part.log_softmax(dim=1) for part in parts]
    if weights.dim() == 1:
        stacked = torch.stack([*parts], dim=-1)
        return stacked @ weights if is_regression else (stacked + weights.log()).logsumexp(dim=-1)
    if not is_regression:
        parts = [part.clamp_min(log(MIN_PROBABILITY)) for part in parts]
    *factors, constant = weights
    terms = [factor * part.reshape(part.shape[0], -1) for factor, part in zip(factors, parts, strict=True)]
    total = torch.stack([*terms, constant.expand_as(terms[0])]).sum(dim=0)
    return total.reshape(shape) if is_regression else total.log_softmax(dim=1)


def combine_scores(parts: Sequence[Tensor], weights: Tensor, kind: str) -> Tensor:
    """Like `combine_outputs` for members that return this kind. The result is of that kind too."""
    if kind == INDEPENDENT_LOGITS:
        return combine_outputs([part.sigmoid() for part in parts], weights, is_regression=True).float().logit(1e-7)
    if kind == PROBABILITIES and weights.dim() == 2:
        logs = [part.clamp_min(MIN_PROBABILITY).log() for part in parts]
        return combine_outputs(logs, weights, is_regression=False).exp()
    return combine_outputs(parts, weights, is_regression=kind in (VALUES, PROBABILITIES))


def compute_probabilities(scores: Tensor, kind: str) -> Tensor:
    """Return the probabilities for a classifier's outputs [B, classes] of this kind. The default is logits."""
    if kind == INDEPENDENT_LOGITS:
        return scores.sigmoid()
    return scores if kind == PROBABILITIES else scores.softmax(1)


def choose_classes(probabilities: Tensor, names: Sequence[Any]) -> list[Any]:
    """Return each row's most probable class, or None if the row has NaN."""
    pairs = zip(probabilities.argmax(1).tolist(), probabilities.isnan().any(1).tolist(), strict=True)
    return [None if is_broken else names[index] for index, is_broken in pairs]


def combine_logits(parts: Sequence[Tensor], weights: Tensor, config: Any) -> Tensor:
    """Return the logits of an ensemble of transformers classifiers with this configuration."""
    parts = [part.to(weights.dtype) for part in parts]
    if config.problem_type == MULTI_LABEL:
        return combine_scores(parts, weights, INDEPENDENT_LOGITS)
    return combine_outputs(parts, weights, is_regression=config.problem_type == "regression" or config.num_labels == 1)


def has_one_score(config: Any) -> bool:
    """Return whether a transformers classifier predicts one class or one number for each row."""
    return bool(config.num_labels == 1 if config.problem_type == "regression" else config.problem_type != MULTI_LABEL)


def _load_pretrained(folder: Path) -> Any:
    """Load a transformers model, or an ensemble of them."""
    if (folder / ENSEMBLE_FILE).exists():
        return _PretrainedEnsemble(folder)
    transformers = import_module("transformers")
    config = transformers.AutoConfig.from_pretrained(folder)
    return getattr(transformers, config.architectures[0]).from_pretrained(folder)


class _PretrainedEnsemble(torch.nn.Module):
    """An exported ensemble. `first_folder` is that of a member, which has the tokenizer or processor."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        stored = json.loads((folder / ENSEMBLE_FILE).read_bytes())
        folders = [folder / MEMBER_FOLDER.format(number) for number in range(stored["members"])]
        self.members = torch.nn.ModuleList(map(_load_pretrained, folders))
        self.weights = torch.tensor(stored["weights"])
        self.config = self.members[0].config
        self.first_folder = getattr(self.members[0], "first_folder", folders[0])

    def forward(self, **inputs: Any) -> Any:
        outputs = [member(**inputs) for member in self.members]
        parts = [output.logits for output in outputs]
        return type(outputs[0])(logits=combine_logits(parts, self.weights.to(parts[0].device), self.config))


class Predictor:
    """An exported model with its preprocessing. `folder` defaults to that of this file."""

    def __init__(self, folder: str | Path = Path(__file__).parent) -> None:
        self.interface = json.loads(Path(folder, INTERFACE_FILE).read_bytes())
        self.kind, self.columns = self.interface["kind"], self.interface["columns"]
        self.device = "cpu"
        # numpy has no bfloat16, so such a module's arrays are float32 in both directions.
        self._takes_bfloat16 = self.interface.get("array_dtype") == "bfloat16"
        if self._takes_bfloat16:
            self.interface["array_dtype"] = "float32"
        if self.kind == "table":
            self._graph = torch.export.load(Path(folder, GRAPH_FILE))
            self.model: Any = self._graph.module()
            return
        self.model = _load_pretrained(Path(folder))
        if isinstance(self.model, _PretrainedEnsemble):
            folder = self.model.first_folder
        if self.kind in ("image", "audio"):
            self.processor = load_processor(self.kind, str(folder))
        elif self.kind != "tensors":
            self.tokenizer = import_module("transformers").AutoTokenizer.from_pretrained(folder)

    def move_graph(self, device: str) -> None:
        """Move a traced model. `Module.to` would leave behind the tensors that its graph creates."""
        self._graph = import_module("torch.export.passes").move_to_device_pass(self._graph, device)
        self.model, self.device = self._graph.module(), device

    def get_raw_model(self) -> Any:
        return self.model if self.takes_only_arrays else self

    @property
    def takes_only_arrays(self) -> bool:
        return self.kind == "table" and not self.columns

    @torch.no_grad()
    def predict(self, model_input: Any, params: Mapping[str, Any] | None = None) -> Any:
        """Predict a data frame, a list of rows, a mapping of columns, or a list of values of the only column.

        Returns:
            A list of strings for a text model, with `params` passed to `generate`. Otherwise a data frame with
            `prediction` and, for a classifier, `confidence` and `probabilities`. A table model in MLflow also takes
            its columns as an array, or the module's input as {"prepared": array}, and then returns an array of class
            scores or values. An ensemble of text classifiers returns `label` and `score`, as its members do in MLflow.

        Raises:
            ValueError: A column is missing, or a cell is invalid.
        """
        if problem := self.interface.get("target_problem"):
            raise ValueError(problem)
        if self.kind == "table" and (arrays := self._read_arrays(model_input)) is not None:
            return self._run_module(*arrays).numpy()
        results: list[Any] = []
        options = {**self.interface.get("generation", {}), **(params or {})}
        for number, row in enumerate(self._list_rows(model_input), 1):
            try:
                results.append(self._read_features(row) if self.kind == "table" else self._predict_row(row, options))
            except (OSError, ValueError, TypeError, KeyError, AttributeError) as error:
                raise ValueError(f"row {number}: {error}") from error
        if self.kind == "text" and results and isinstance(self.model, _PretrainedEnsemble):
            return self._label_texts(torch.cat(results))
        if self.kind in ("text", "chat") or not results:
            return results
        if self.kind != "table":
            return self._name_outputs(torch.cat(results), self.model.config.problem_type)
        inputs = self._transform([*map(torch.stack, zip(*results, strict=True))])
        return self._name_outputs(self._run_module(*inputs), "" if self.interface.get("classifies") else "regression")

    def _transform(self, columns: Sequence[Tensor]) -> list[Tensor]:
        return run_steps(self.interface["transform"]["steps"], columns)

    def _run_module(self, *inputs: Tensor) -> Tensor:
        """Return class scores, or values in the targets' own units."""
        dtype = torch.bfloat16 if self._takes_bfloat16 else None
        outputs: Tensor = self.model(*(tensor.to(self.device, dtype) for tensor in inputs)).cpu()
        if outputs.dtype is torch.bfloat16:
            outputs = outputs.float()
        are_scores = self.interface.get("classifies") and prod(outputs.shape[1:]) > 1
        return outputs if are_scores else restore_targets(self.interface.get("target_inverse"), outputs)

    def _read_arrays(self, given: Any) -> list[Tensor] | None:
        """Return the module's inputs for a request that holds an array, or None for one that names its columns."""
        dtype, shape, own = self.interface["array_dtype"], self.interface["array_shape"], self._list_column_names()
        is_frame = hasattr(given, "columns")
        keys = [*given] if is_frame or isinstance(given, Mapping) else []
        if dtype and own and keys == [PREPARED] and PREPARED not in own:
            array = self._conform_array(given if is_frame else given[PREPARED], np.dtype(dtype), shape)
            return [torch.from_numpy(array)]
        is_named = self._names_columns(given)
        if self.interface.get("prepared_by"):
            raise ValueError(f"{self.interface['warning']} Pass the result as {{{PREPARED!r}: array}}.")
        if self.takes_only_arrays:
            if is_named:
                raise ValueError(f"{self.interface['warning']} Pass the result as an array.")
            return [torch.from_numpy(self._conform_array(given, np.dtype(dtype), shape))]
        if is_named:
            return None
        if not dtype:
            raise ValueError(f"the input has no column names; pass a table with the columns {self.columns}")
        if len(own) == 1 and len(shape) > 1 and not is_frame and _is_one_cell(next(iter(given), None)):
            return None  # the values of the only column
        if len(self.columns) == len(self.interface["transform"]["steps"]) == 1:  # no operations: any length may fit
            return [torch.from_numpy(self._conform_array(given, np.dtype(dtype), shape))]
        return self._transform(self._split_array(given))

    def _names_columns(self, given: Any) -> bool:
        """Return False for an array, also in a data frame whose columns are numbered or whose cells are its rows."""
        if isinstance(given, np.ndarray) and given.dtype != object:
            return False
        if not hasattr(given, "columns"):
            return isinstance(given, Mapping) or not len(given) or isinstance(given[0], Mapping)
        if self.takes_only_arrays:  # as in MLflow's PyTorch flavor
            return False
        names = [str(name) for name in given.columns]
        if {name.partition(".")[0] for name in names} & {name.partition(".")[0] for name in self._list_column_names()}:
            return True
        has_array_cells = len(names) == 1 and len(given) > 0 and not _is_one_cell(given.iloc[0, 0])
        return not has_array_cells and names != [str(number) for number in range(len(names))]

    def _list_column_names(self) -> list[str]:
        return [name for entry in self.columns for name in ([entry] if isinstance(entry, str) else entry)]

    def _split_array(self, given: Any) -> list[Tensor]:
        """Return a batch of each entry of `columns`, from an array of their raw values."""
        forms = self.interface["forms"]
        array = self._conform_array(given, *describe_raw_array(forms))
        ends = np.cumsum([prod(shape) for _, shape in forms])
        parts, columns = np.split(array.reshape(len(array), ends[-1]), ends[:-1], axis=1), []
        for entry, part, form in zip(self.columns, parts, forms, strict=True):
            dtype, shape = describe_raw_array([form])
            if dtype.kind != "f" and (part.astype(dtype) != part).any():
                raise ValueError(f"the array's values for {entry!r} must be {dtype} numbers")
            columns.append(torch.from_numpy(part.astype(dtype).reshape(len(part), *shape[1:])))
        return columns

    def _conform_array(self, given: Any, dtype: np.dtype[Any], shape: Sequence[int]) -> Any:
        """Return the input as an array of this dtype and shape, in which -1 is any size."""
        table = f"a table with the columns {self.columns}, or " if self.columns else ""
        expected = f"pass {table}an array of {dtype} with the shape {shape}"
        is_frame = hasattr(given, "columns")
        has_array_cells = is_frame and given.shape[1] == 1
        try:
            array = np.array(given.iloc[:, 0].tolist() if has_array_cells else given)
        except ValueError:
            raise ValueError(f"the input's rows have different lengths; {expected}") from None
        if is_frame and array.dtype == object and all(column.kind in "biuf" for column in given.dtypes):
            array = given.to_numpy(float, na_value=np.nan)  # of mixed or nullable types
        has_flat_rows = is_frame or (array.ndim == 2 and not self.takes_only_arrays)
        if has_flat_rows and -1 not in shape[1:] and array.size == len(array) * prod(shape[1:]):
            array = array.reshape(len(array), *shape[1:])
        if array.ndim != len(shape) or any(size not in (-1, own) for size, own in zip(shape, array.shape, strict=True)):
            raise ValueError(f"the input has the shape {list(array.shape)} and no known column; {expected}")
        if array.dtype.kind not in "biuf" or (dtype.kind != "f" and (array.astype(dtype) != array).any()):
            raise ValueError(f"the input has no known column, and values that are not {dtype}; {expected}")
        return array.astype(dtype)

    def _list_rows(self, given: Any) -> list[Mapping[str, Any]]:
        if hasattr(given, "columns"):
            unnamed = given.shape[1] == 1 and self.kind != "table"
            given = (
                list(given.iloc[:, 0])
                if unnamed
                else given.astype(object).where(given.notna(), None).to_dict("records")
            )
        elif isinstance(given, Mapping):
            cells = _unwrap_scalars(given)
            if any(map(_is_one_cell, cells.values())):
                given = [cells]
            else:
                given = [dict(zip(cells, row, strict=True)) for row in zip(*cells.values(), strict=True)]
        elif _is_one_cell(given):
            given = [given]
        return [
            row
            if isinstance(row, Mapping) and (self.kind == "table" or not {"array", "bytes"} & {*row})
            else {self._list_column_names()[0]: row}
            for row in map(_unwrap_scalars, given)
        ]

    def _get_cell(self, row: Mapping[str, Any], name: str) -> Any:
        if name not in row and not any(name.startswith(f"{key}.") for key in row):
            raise ValueError(f"the column {name!r} is missing; the model reads {self.columns}")
        parent, _, child = name.rpartition(".")
        value = row[name] if name in row else self._get_cell(row, parent)[child]
        if value is None or (isinstance(value, float) and np.isnan(value)):
            value = self.interface.get("fills", {}).get(name)
        if value is None:
            raise ValueError(f"the column {name!r} has no value")
        return value

    def _read_numbers(self, row: Mapping[str, Any], name: str, dtype: str) -> Tensor:
        cell = self._get_cell(row, name)
        if dtype == "image":
            return decode_pixels(cell)
        values = np.array(copy_nested(cell) if getattr(cell, "dtype", None) == "O" else cell)
        if values.dtype.kind not in "biuf" or (np.dtype(dtype).kind != "f" and (values.astype(dtype) != values).any()):
            raise ValueError(f"the column {name!r} has the value {cell!r:.60}, but must hold {dtype} numbers")
        return torch.from_numpy(values.astype(dtype))

    def _read_features(self, row: Mapping[str, Any]) -> list[Tensor]:
        features = []
        for entry, (dtype, shape) in zip(self.columns, self.interface["forms"], strict=True):
            if isinstance(entry, str):
                tensor = self._read_numbers(row, entry, dtype)
            else:
                tensor = torch.cat([self._read_numbers(row, name, dtype).reshape(-1) for name in entry])
            if self.kind == "table" and list(tensor.shape) not in (shape, [np.prod(shape)]):
                raise ValueError(f"{entry!r} has the shape {list(tensor.shape)}, but the model takes {shape}")
            features.append(tensor.reshape(shape) if self.kind == "table" else tensor)
        return features

    def _predict_row(self, row: Mapping[str, Any], options: Mapping[str, Any]) -> Any:
        if self.kind == "tensors":
            return self.model(
                **{name: x[None] for name, x in zip(self.columns, self._read_features(row), strict=True)}
            ).logits
        if self.kind == "chat":
            return self._answer_chat(row, options)
        cells = [self._get_cell(row, name) for name in self.columns]
        if self.kind != "text":
            return self.model(**process_media(self.processor, self.kind, cells[0])).logits
        tokens = self.tokenizer(*cells, truncation=True, return_tensors="pt")
        if isinstance(self.model, _PretrainedEnsemble):
            return self.model(**tokens).logits
        if self.model.can_generate():
            return self.tokenizer.decode(self.model.generate(tokens.input_ids, **options)[0], skip_special_tokens=True)
        outputs = self.model(**tokens)
        return extract_answer(outputs.start_logits[0], outputs.end_logits[0], tokens, cells)[0]

    def _answer_chat(self, row: Mapping[str, Any], options: Mapping[str, Any]) -> str:
        names = [*self.columns, *CHAT_COLUMNS, "prompt", "text"]
        column = next((name for name in names if row.get(name) is not None), names[0])
        self._get_cell(row, column)
        if ignored := sorted({"temperature", "top_p", "max_tokens", "stop", "stream"} & {*row}):
            raise ValueError(f"{ignored[0]} is not supported; the only parameter is max_new_tokens")
        prompt = encode_chat_prompt(self.tokenizer, row, column)[0]
        require_room(prompt, self.model.config)
        return continue_prompts(self.model, self.tokenizer, [prompt], options)[0]

    def _label_texts(self, logits: Tensor) -> Any:
        """Return what a member's pipeline would: the best label with its score, or else all in ranked columns."""
        config, scores = self.model.config, logits
        if config.problem_type != "regression":
            scores = logits.sigmoid() if config.problem_type == MULTI_LABEL else logits.softmax(1)
        ranked = [
            [{"label": config.id2label[index], "score": float(row[index])} for index in order]
            for row, order in zip(scores, scores.argsort(dim=1, descending=True, stable=True).tolist(), strict=True)
        ]
        return import_module("pandas").DataFrame([row[0] for row in ranked] if has_one_score(config) else ranked)

    def _name_outputs(self, outputs: Tensor, problem: str | None) -> Any:
        frame = import_module("pandas").DataFrame
        if problem == "regression" or outputs.dim() != 2 or outputs.shape[1] == 1:
            return frame({"prediction": (outputs[:, 0] if outputs.shape[1:] == (1,) else outputs).tolist()})
        names = self.interface.get("classes", ())
        if len(names) != outputs.shape[1]:
            names = restore_targets(self.interface.get("target_inverse"), torch.arange(outputs.shape[1])).tolist()
        if problem == MULTI_LABEL:
            chosen = [[names[index] for index in row.nonzero()[:, 0].tolist()] for row in outputs > 0]
            return frame({"prediction": chosen, "probabilities": outputs.float().sigmoid().tolist()})
        kind = self.interface.get("outputs", LOGITS)
        if kind in (VALUES, UNKNOWN_OUTPUTS):
            return frame({"prediction": choose_classes(outputs, names), "outputs": outputs.tolist()})
        scores = compute_probabilities(outputs.float(), kind)
        best = choose_classes(outputs.float().masked_fill(scores.isnan(), torch.nan), names)
        return frame({"prediction": best, "confidence": scores.amax(1).tolist(), "probabilities": scores.tolist()})


def require_room(prompt: Sequence[int], config: Any) -> None:
    """Raise ValueError if a prompt leaves no position for an answer."""
    if 0 < (limit := getattr(config, "max_position_embeddings", None) or 0) <= len(prompt):
        raise ValueError(f"the conversation has {len(prompt)} tokens, but the model's context is {limit}; shorten it")


def _unwrap_scalars(value: Any) -> Any:
    """Replace the zero-dimensional arrays that MLflow makes of a request's cells."""
    if isinstance(value, Mapping):
        return {name: _unwrap_scalars(cell) for name, cell in value.items()}
    if isinstance(value, list) and value and isinstance(value[0], Mapping):
        return [*map(_unwrap_scalars, value)]
    return value.item() if isinstance(value, np.ndarray) and not value.ndim else value


def _is_one_cell(value: Any) -> bool:
    """Return True for a scalar or a single conversation, as opposed to a column of them."""
    if isinstance(value, str | bytes | Mapping) or not hasattr(value, "__len__"):
        return True
    first = next(iter(value), None)
    return _is_message(first) or _is_sharegpt(first)


class _ServedPredictor(Predictor):
    """The predictor in MLflow. As the result of `get_raw_model`, it can also be used in place of its module."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.model(*args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or "model" not in vars(self):
            raise AttributeError(name)
        return getattr(self.model, name)

    def predict(self, model_input: Any, params: Mapping[str, Any] | None = None) -> Any:
        try:
            return super().predict(model_input, params)
        except ValueError as error:  # the server answers other types with a traceback
            raise import_module("mlflow").MlflowException.invalid_parameter_value(str(error)) from None


def _load_pyfunc(folder: str, model_config: Mapping[str, Any] | None = None) -> Predictor:
    """Load the model, on the `device` of a table model's configuration if it has one. MLflow calls this."""
    predictor = _ServedPredictor(folder)
    device = (model_config or {}).get("device")
    if predictor.takes_only_arrays and not device:  # as in MLflow's PyTorch flavor
        device = os.environ.get("MLFLOW_DEFAULT_PREDICTION_DEVICE") or ("cuda" if torch.cuda.is_available() else None)
    if device and predictor.kind == "table":
        predictor.move_graph(device)
    return predictor
