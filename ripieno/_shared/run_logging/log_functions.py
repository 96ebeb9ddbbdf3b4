"""The functions with which user code logs to its run. They do nothing in a dry run, in a replay or outside of a run."""

from __future__ import annotations

import io
import os
import time
from collections.abc import Mapping
from pathlib import Path, PurePosixPath
from typing import IO, Any, SupportsFloat

from ripieno._shared.run_logging.scope import Scope, get_scope
from ripieno._shared.uri_detection import describe_uri

MAX_VALUE_CHARS = 6000
"""Parameters and tags are cut to MLflow's limit."""

MAX_NAME_CHARS = 250
METRICS_PER_RECORD, STRINGS_PER_RECORD = 250, 10
"""These keep a record of the longest names and values below 1 MiB."""

COLOR_CHANNELS = (1, 3, 4)


def log_metrics(metrics: Mapping[str, SupportsFloat], step: int | None = None) -> None:
    """Log metrics to the run, and from there to MLflow.

    Args:
        metrics: Numbers or one-element tensors, by name.
        step: By default, the current training step or federated round; in a search, the trial's epoch.

    Raises:
        TypeError: A value is not a number.
    """
    if (scope := _get_live_scope()) is not None:
        write_metrics(metrics, scope.step if step is None else step, time.time_ns() // 1_000_000)


def log_params(params: Mapping[str, object]) -> None:
    """Log parameters to the run. MLflow keeps the first value of each.

    Args:
        params: Values by name. They are stored as strings.
    """
    write_strings("params", params)


def log_text(text: str, name: str) -> None:
    """Log text as a file of the run.

    Args:
        text: The contents.
        name: A relative path such as "samples/step-100.txt". An earlier file of that name is replaced.

    Raises:
        ValueError: The name is not a relative path.
    """
    if _get_live_scope() is not None:
        write_file(name, io.BytesIO(text.encode(errors="backslashreplace")))


def log_image(image: Any, name: str) -> None:
    """Log an image as a file of the run.

    Args:
        image: A PIL image, a matplotlib figure, or an array or tensor [H, W], [H, W, C] or [C, H, W] with 1, 3 or 4
            channels. Integers range from 0 to 255, and floats from 0 to 1.
        name: As for `log_text`. Its extension selects the format; without one, ".png" is appended.

    Raises:
        ValueError: The image has another shape, or the name is not a relative path.
    """
    if _get_live_scope() is None:
        return
    from PIL import Image

    formats, file = Image.registered_extensions() | {".svg": "SVG"}, io.BytesIO()
    if PurePosixPath(name).suffix.lower() not in formats:
        name += ".png"
    suffix = PurePosixPath(name).suffix.lower()
    if hasattr(image, "savefig"):
        image.savefig(file, format=suffix[1:])
    else:
        (image if isinstance(image, Image.Image) else Image.fromarray(_to_pixels(image))).save(file, formats[suffix])
    file.seek(0)
    write_file(name, file)


def log_file(path: str | os.PathLike[str], name: str | None = None) -> None:
    """Copy a file or folder from this process's host to the run.

    Args:
        path: The file or folder.
        name: As for `log_text`. By default, the last part of `path`.

    Raises:
        OSError: The file cannot be read.
        ValueError: The name is not a relative path.
    """
    if _get_live_scope() is None:
        return
    if why := describe_uri(path):
        raise FileNotFoundError(f"log_file: the file {why}")
    source = Path(path)
    name = source.resolve().name if name is None else name
    for file in sorted(filter(Path.is_file, source.rglob("*"))) if source.is_dir() else [source]:
        with file.open("rb") as contents:
            write_file(str(PurePosixPath(name, file.relative_to(source))), contents)


def write_metrics(metrics: Mapping[str, SupportsFloat], step: int, timestamp_ms: int) -> None:
    """Send metrics to the present destination."""
    if (scope := _get_live_scope()) is not None:
        values = {str(name)[:MAX_NAME_CHARS]: _to_float(name, value) for name, value in metrics.items()}
        _write_mapping(scope, "metrics", values, METRICS_PER_RECORD, step=int(step), ms=timestamp_ms)


def write_strings(kind: str, values: Mapping[str, object], **fields: bool) -> None:
    """Send "params" or "tags" to the present destination, with additional fields of the record."""
    if (scope := _get_live_scope()) is not None:
        strings = {str(name)[:MAX_NAME_CHARS]: str(value)[:MAX_VALUE_CHARS] for name, value in values.items()}
        _write_mapping(scope, kind, strings, STRINGS_PER_RECORD, **fields)


def write_model(name: str) -> None:
    """Tell the present destination that the files of the folder `name` are a complete MLflow model."""
    if (scope := _get_live_scope()) is not None and scope.destination is not None:
        record = {"model": normalize_file_name(name), "step": scope.step, "ms": time.time_ns() // 1_000_000}
        scope.destination(record | _get_child(scope), None)


def write_file(name: str, contents: IO[bytes]) -> None:
    """Send a file to the present destination. Raises ValueError for an invalid name."""
    if (scope := _get_live_scope()) is not None and scope.destination is not None:
        scope.destination({"file": scope.prefix + normalize_file_name(name)}, contents)


def normalize_file_name(name: str) -> str:
    """Return a name as a relative path without redundant parts. Raises ValueError."""
    path = PurePosixPath(name)
    too_long = any(len(part.encode(errors="replace")) > MAX_NAME_CHARS for part in path.parts)
    if path.is_absolute() or ".." in path.parts or not path.parts or not name.isprintable() or too_long:
        raise ValueError(f"the name of a logged file must be a relative path such as 'plots/loss.png', not {name!r}")
    return str(path)


def _get_live_scope() -> Scope | None:
    scope = get_scope()
    return None if scope is None or scope.destination is None else scope


def _write_mapping(scope: Scope, kind: str, values: Mapping[str, object], per_record: int, **fields: int) -> None:
    assert scope.destination is not None
    items = list(values.items())
    for start in range(0, len(items), per_record):
        scope.destination({kind: dict(items[start : start + per_record]), **_get_child(scope), **fields}, None)


def _get_child(scope: Scope) -> dict[str, str]:
    """Return the field of a record that names its trial, if any."""
    return {"child": scope.prefix[:-1]} if scope.prefix else {}


def _to_float(name: str, value: Any) -> float:
    try:
        return float(value.item() if hasattr(value, "item") else value)
    except (TypeError, ValueError, RuntimeError) as error:
        raise TypeError(f"the metric {name!r} must be one number, not {type(value).__name__}: {error}") from None


def _to_pixels(image: Any) -> Any:
    """Return an image as a uint8 array [H, W] or [H, W, C]."""
    import numpy as np

    is_tensor = hasattr(image, "detach")
    if is_tensor:
        image = image.detach().cpu()
        image = image.float() if image.is_floating_point() else image
    pixels = np.asarray(image)
    shape = pixels.shape
    if pixels.ndim == 3 and shape[0] in COLOR_CHANNELS and (is_tensor or shape[2] not in COLOR_CHANNELS):
        pixels = pixels.transpose(1, 2, 0)
    if pixels.ndim not in (2, 3) or (pixels.ndim == 3 and pixels.shape[2] not in COLOR_CHANNELS):
        raise ValueError(f"an image must have the shape [H, W], [H, W, C] or [C, H, W] with C 1, 3 or 4, not {shape}")
    if pixels.dtype.kind in "fb":
        pixels = np.round(np.nan_to_num(pixels.astype(np.float32)) * 255)
    pixels = pixels.clip(0, 255).astype(np.uint8)
    return pixels[:, :, 0] if pixels.shape[2:] == (1,) else pixels
