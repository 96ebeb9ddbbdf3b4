"""Hugging Face Hub sources, with the download function replaced."""

from __future__ import annotations

from fnmatch import fnmatch
from pathlib import Path
from typing import Any

import huggingface_hub
import pytest

from ripieno.trainers.merging.errors import SourceInvalid
from ripieno.trainers.merging.io.huggingface_hub_download import download_model, resolve_model_path

OTHERS = ("config.json", "tokenizer.json", "README.md", "onnx/config.json", "onnx/model.safetensors")


@pytest.mark.parametrize(
    ("available", "wanted"),
    [
        (["model.safetensors", "pytorch_model.bin"], ["model.safetensors"]),
        (["pytorch_model.bin"], ["pytorch_model.bin"]),
    ],
)
def test_one_weight_format_is_downloaded_with_its_config_files(
    available: list[str], wanted: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    download_model.cache_clear()

    def snapshot_download(
        name: str, revision: str, allow_patterns: list[str], ignore_patterns: str, tqdm_class: object
    ) -> str:
        assert (name, revision) == ("somebody/small-model", "v1.0")
        for file in (*available, *OTHERS):
            if any(fnmatch(file, pattern) for pattern in allow_patterns) and not fnmatch(file, ignore_patterns):
                (tmp_path / file).touch()
        return str(tmp_path)

    monkeypatch.setattr(huggingface_hub, "snapshot_download", snapshot_download)
    assert resolve_model_path("hf:somebody/small-model@v1.0") == tmp_path
    assert sorted(file.name for file in tmp_path.iterdir()) == sorted(["config.json", "tokenizer.json", *wanted])


def test_a_failed_download_gives_a_one_line_error(monkeypatch: pytest.MonkeyPatch) -> None:
    def unreachable(*_: Any, **__: Any) -> str:
        raise ConnectionError("no route to host\nand much more")

    monkeypatch.setattr(huggingface_hub, "snapshot_download", unreachable)
    with pytest.raises(SourceInvalid, match=r"'hf:a/b': .*no route to host$"):
        resolve_model_path("hf:a/b")
    with pytest.raises(SourceInvalid, match="hf:OWNER/NAME"):
        resolve_model_path("hf:a")
