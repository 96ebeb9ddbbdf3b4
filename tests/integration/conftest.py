from __future__ import annotations

import os

import pytest


@pytest.fixture
def hub(monkeypatch: pytest.MonkeyPatch) -> None:
    """Allow access to the Hugging Face Hub, or skip the test if it is unreachable."""
    if os.environ.get("RIPIENO_TEST_NEWCOMER"):
        pytest.skip("the Hub is hidden by .ci/newcomer")
    from huggingface_hub import constants, hf_hub_download

    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    try:
        hf_hub_download("distilbert/distilgpt2", "config.json")
    except OSError as error:
        pytest.skip(f"the Hub cannot be reached: {error}")
