"""Prediction from raw inputs with an exported model: `Predictor(folder).predict(rows)`.

This file is copied into exported and logged models, so it must not import Ripieno. Training decodes its inputs with the
same functions.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Mapping, Sequence
from importlib import import_module
from io import BytesIO
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

INTERFACE_FILE, GRAPH_FILE = "ripieno.json", "model.pt2"
MAX_ANSWER_TOKENS = 30  # as in transformers' question-answering pipeline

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


def read_conversation(value: Any) -> list[dict[str, Any]]:
    """Return a list of messages; a string is one message of the user. Raises ValueError."""
    messages = [{"role": "user", "content": value}] if isinstance(value, str) else drop_nulls(value)
    if not isinstance(messages, list) or not messages:
        raise ValueError(f"the conversation is {value!r:.60}, but must be a list of one or more messages")
    for number, message in enumerate(messages, 1):
        if not (isinstance(message, dict) and "role" in message and {"content", "tool_calls"} & message.keys()):
            raise ValueError(f"message {number} is {message!r:.60}, but must have the keys 'role' and 'content'")
        if (role := str(message["role"]).strip().lower()) in ("system", "user", "assistant", "tool"):
            message["role"] = role  # a template may leave out the messages of "User"
    return [{"content": "", **message} for message in messages]


def drop_nulls(value: Any) -> Any:
    """Remove the keys that a table format added to a nested value because other rows have them."""
    if isinstance(value, Mapping):
        return {key: drop_nulls(item) for key, item in value.items() if item is not None}
    return [*map(drop_nulls, value)] if isinstance(value, list | tuple | np.ndarray) else value


def get_template_arguments(row: Mapping[str, Any]) -> dict[str, Any]:
    """Return a row's `tools` and `chat_template_kwargs` as arguments of `apply_chat_template`."""
    tools = drop_nulls(row.get("tools")) or None
    extra = drop_nulls(row.get("chat_template_kwargs")) or {}
    return {"tools": json.loads(tools) if isinstance(tools, str) else tools, **extra}


def encode_chat_prompt(tokenizer: Any, row: Mapping[str, Any], column: str) -> tuple[list[int], str]:
    """Return the tokens that ask for the assistant's turn, and that turn if the conversation ends with it."""
    messages = read_conversation(row[column])
    answer = messages.pop()["content"] if len(messages) > 1 and messages[-1]["role"] == "assistant" else ""
    arguments = {"add_generation_prompt": True, "return_dict": True, **get_template_arguments(row)}
    return tokenizer.apply_chat_template(messages, **arguments)["input_ids"], str(answer)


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


class Predictor:
    """An exported model with its preprocessing. `folder` defaults to that of this file."""

    def __init__(self, folder: str | Path = Path(__file__).parent) -> None:
        self.interface = json.loads(Path(folder, INTERFACE_FILE).read_bytes())
        self.kind, self.columns = self.interface["kind"], self.interface["columns"]
        if self.kind == "table":
            self.model: Any = torch.export.load(Path(folder, GRAPH_FILE)).module()
            return
        transformers = import_module("transformers")
        config = transformers.AutoConfig.from_pretrained(folder)
        self.model = getattr(transformers, config.architectures[0]).from_pretrained(folder)
        if self.kind in ("image", "audio"):
            self.processor = load_processor(self.kind, str(folder))
        elif self.kind != "tensors":
            self.tokenizer = transformers.AutoTokenizer.from_pretrained(folder)

    def get_raw_model(self) -> Predictor:
        return self

    @torch.no_grad()
    def predict(self, model_input: Any, params: Mapping[str, Any] | None = None) -> Any:
        """Predict a data frame, a list of rows, a mapping of columns, or a list of values of the only column.

        Returns:
            A list of strings for a text model, with `params` passed to `generate`. Otherwise a data frame with
            `prediction` and, for a classifier, `confidence` and `probabilities`.

        Raises:
            ValueError: A column is missing, or a cell is invalid.
        """
        if self.kind == "table" and (tensor := self._read_unnamed(model_input)) is not None:
            return self.model(tensor).numpy()
        results: list[Any] = []
        options = {**self.interface.get("generation", {}), **(params or {})}
        for number, row in enumerate(self._list_rows(model_input), 1):
            try:
                results.append(self._read_features(row) if self.kind == "table" else self._predict_row(row, options))
            except (OSError, ValueError, TypeError, KeyError, AttributeError) as error:
                raise ValueError(f"row {number}: {error}") from error
        if self.kind in ("text", "chat") or not results:
            return results
        if self.kind != "table":
            return self._name_outputs(torch.cat(results), self.model.config.problem_type)
        inputs = run_steps(self.interface["transform"]["steps"], [*map(torch.stack, zip(*results, strict=True))])
        return self._name_outputs(self.model(*inputs), "" if self.interface.get("classifies") else "regression")

    def _read_unnamed(self, given: Any) -> Tensor | None:
        """Return an array without column names as the module's input, or None for named columns."""
        if hasattr(given, "columns"):
            is_named = any(isinstance(name, str) for name in given.columns)
        else:
            is_named = isinstance(given, Mapping) or not len(given) or isinstance(given[0], Mapping)
        if is_named and self.interface.get("prepared_by"):
            raise ValueError(f"{self.interface['warning']} Pass the result as an array.")
        if not is_named and not self.interface["array_dtype"]:
            raise ValueError(f"the input has no column names; pass a table with the columns {self.columns}")
        return None if is_named else torch.from_numpy(np.array(given, self.interface["array_dtype"]))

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
            else {self.columns[0]: row}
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
        values = np.array(drop_nulls(cell) if getattr(cell, "dtype", None) == "O" else cell)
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
        if self.model.can_generate():
            return self.tokenizer.decode(self.model.generate(tokens.input_ids, **options)[0], skip_special_tokens=True)
        outputs = self.model(**tokens)
        return extract_answer(outputs.start_logits[0], outputs.end_logits[0], tokens, cells)[0]

    def _answer_chat(self, row: Mapping[str, Any], options: Mapping[str, Any]) -> str:
        names = [*self.columns, "messages", "prompt", "text"]
        column = next((name for name in names if row.get(name) is not None), names[0])
        self._get_cell(row, column)
        if ignored := sorted({"temperature", "top_p", "max_tokens", "stop", "stream"} & {*row}):
            raise ValueError(f"{ignored[0]} is not supported; the only parameter is max_new_tokens")
        prompt = encode_chat_prompt(self.tokenizer, row, column)[0]
        require_room(prompt, self.model.config)
        return continue_prompts(self.model, self.tokenizer, [prompt], options)[0]

    def _name_outputs(self, outputs: Tensor, problem: str | None) -> Any:
        frame = import_module("pandas").DataFrame
        if problem == "regression" or outputs.dim() != 2 or outputs.shape[1] == 1:
            return frame({"prediction": (outputs[:, 0] if outputs.shape[1:] == (1,) else outputs).tolist()})
        names = self.interface.get("classes", ())
        names = names if len(names) == outputs.shape[1] else range(outputs.shape[1])
        if problem == "multi_label_classification":
            chosen = [[names[index] for index in row.nonzero()[:, 0].tolist()] for row in outputs > 0]
            return frame({"prediction": chosen, "probabilities": outputs.float().sigmoid().tolist()})
        scores, best = outputs.float().softmax(1), [names[index] for index in outputs.argmax(1).tolist()]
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
    return isinstance(first, Mapping) and {"role", "content"} <= first.keys()


class _ServedPredictor(Predictor):
    def predict(self, model_input: Any, params: Mapping[str, Any] | None = None) -> Any:
        try:
            return super().predict(model_input, params)
        except ValueError as error:  # the server answers other types with a traceback
            raise import_module("mlflow").MlflowException.invalid_parameter_value(str(error)) from None


def _load_pyfunc(folder: str) -> Predictor:
    """Load the model. MLflow calls this."""
    return _ServedPredictor(folder)
