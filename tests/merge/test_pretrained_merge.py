"""A published fine-tune is merged with its base and loaded again, as a user would."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from tests.support.merge_command import run_merge_command

pytestmark = [pytest.mark.integration, pytest.mark.soak, pytest.mark.usefixtures("hub")]

BASE = "hf:distilbert/distilbert-base-uncased"
FILMS = "hf:distilbert/distilbert-base-uncased-finetuned-sst-2-english"


def test_a_published_fine_tune_interpolated_with_its_base_still_classifies(tmp_path: Path) -> None:
    from transformers import AutoModelForSequenceClassification, AutoTokenizer

    out = str(tmp_path / "out")
    arguments = [
        "--keep-heads",
        "--base",
        BASE,
        "--option",
        "alpha=0.8",
        "--option",
        "density=0.9",
        "--out",
        out,
        FILMS,
    ]
    assert run_merge_command(["dare_ties", *arguments]) == 0
    model, tokenizer = AutoModelForSequenceClassification.from_pretrained(out), AutoTokenizer.from_pretrained(out)
    encoded = tokenizer(["A warm, funny film.", "I want my two hours back."], padding=True, return_tensors="pt")
    with torch.no_grad():
        classes = model(**encoded).logits.argmax(1).tolist()
    assert [model.config.id2label[number] for number in classes] == ["POSITIVE", "NEGATIVE"]
