"""Downloads of Hugging Face Hub models into the Hub's cache."""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path
from typing import Any

from ripieno.trainers.merging.errors import SourceInvalid

HUB_PREFIX = "hf:"
"""Prefix of Hub models: hf:OWNER/NAME or hf:OWNER/NAME@REVISION."""

NAME = re.compile(r"(?P<repository>[\w-][\w.-]*/[\w-][\w.-]*)(@(?P<revision>[^@\s]+))?")
CONFIG_PATTERNS = ("*.json", "*.txt", "*.model", "*.jinja")
"""Configuration and tokenizer files, needed to load the merged model."""

WEIGHTS = ("*.safetensors", "pytorch_model*.bin")
"""Weight file patterns in order of preference."""

SUBFOLDERS = "*/*"
"""Subfolders, which hold the same model in other formats."""


def resolve_model_path(model: str) -> Path:
    """Return the local path of a model, downloading it if it is on the Hub. Raises SourceInvalid."""
    return download_model(model, model.removeprefix(HUB_PREFIX)) if model.startswith(HUB_PREFIX) else Path(model)


@cache
def download_model(source: str, name: str) -> Path:
    """Download a Hub model with its configuration and tokenizer, and return its folder.

    Args:
        source: The name that the user gave, for errors.
        name: OWNER/NAME or OWNER/NAME@REVISION.
    Raises:
        SourceInvalid: The name is malformed or the download fails.
    Cost: one request, plus the download if the model is not cached.
    """
    found = NAME.fullmatch(name)
    if found is None:
        raise SourceInvalid(source, f"the name must be {HUB_PREFIX}OWNER/NAME or {HUB_PREFIX}OWNER/NAME@REVISION")
    try:
        from huggingface_hub import snapshot_download
        from huggingface_hub.utils.tqdm import tqdm
    except ImportError:
        raise SourceInvalid(source, "needs the package huggingface_hub: pip install huggingface_hub") from None

    class DelayedProgressBar(tqdm):
        """A progress bar that appears only after one second."""

        def __init__(self, *args: Any, **kwargs: Any) -> None:
            super().__init__(*args, **{"delay": 1, **kwargs})  # type: ignore[no-untyped-call]

    options: dict[str, Any] = {
        "revision": found["revision"],
        "ignore_patterns": SUBFOLDERS,
        "tqdm_class": DelayedProgressBar,
    }
    try:
        for weights in WEIGHTS:
            patterns = [*CONFIG_PATTERNS, weights]
            folder = Path(str(snapshot_download(found["repository"], allow_patterns=patterns, **options)))
            if any(folder.glob(weights)):
                break
    except Exception as error:  # network, Hub and disk errors
        reason = getattr(error, "server_message", None) or str(error)
        problem = f"cannot be downloaded from the Hugging Face Hub: {reason.strip().splitlines()[0]}"
        raise SourceInvalid(source, problem) from error
    return folder
