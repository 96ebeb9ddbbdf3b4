"""A data-parallel wrapper around `BackupWorkers` is refused, with the script's line."""

import re

import pytest

from tests.support.own_loops.launch import train
from tests.support.own_loops.wrappers import WRAPPERS

pytestmark = pytest.mark.integration


def assert_refused(folder, names):
    for errors in train(folder, "wrappers:wrap", names=names):
        assert list(errors) == names
        for name, message in errors.items():
            assert re.match(rf"wrappers\.py:\d+ .* {name.split()[0]}\b", message), message


def test_the_wrappers_of_pytorch_are_refused(tmp_path):
    assert_refused(tmp_path, [name for name in WRAPPERS if name != "DeepSpeedEngine"])


@pytest.mark.soak
def test_deepspeed_is_refused(tmp_path):
    pytest.importorskip("deepspeed")
    assert_refused(tmp_path, ["DeepSpeedEngine"])
