"""Codecs that compress gradients, pseudo-gradients and client updates.

To add a codec, write one file, list it in `CODECS` and document it in the manual. The spec schema, messages and
contract tests derive from the registry. Specs are validated without torch, so codecs import torch only inside methods.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from ripieno._shared.plugins import Registry
from ripieno.trainers.gradient_compression.codec_interface import Codec
from ripieno.trainers.gradient_compression.low_rank import Subspace
from ripieno.trainers.gradient_compression.quantization import Int4, Int8
from ripieno.trainers.gradient_compression.top_k import TopK

__all__ = ["CODECS", "Codec", "make_codec"]

CODECS: Mapping[str, type[Codec]] = Registry(
    "codecs", {"int8": Int8, "int4": Int4, "top_k": TopK, "subspace": Subspace}
)
"""Codecs, by their name in a spec."""


def make_codec(settings: Mapping[str, Any]) -> Codec:
    """Build a codec from {"name": …, **options}.

    Raises:
        KeyError: No codec has this name.
        msgspec.ValidationError: An option is unknown or out of range.
    """
    return msgspec.convert({key: value for key, value in settings.items() if key != "name"}, CODECS[settings["name"]])
