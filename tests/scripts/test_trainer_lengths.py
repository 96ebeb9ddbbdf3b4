"""`BalancedTrainer` finds the lengths and the weights for `rebatch` by itself. The oracle is `Trainer`."""

import pytest
import torch

from tests.support.own_loops.launch import train

pytestmark = [pytest.mark.integration, pytest.mark.soak, pytest.mark.timeout(600)]

ENTRY = "tagging:train"


def test_a_tagger_loses_most_padding_and_only_loader_workers_decode_its_samples(tmp_path):
    plain = train(tmp_path, ENTRY)
    for backup in (False, True):
        ours = train(tmp_path, ENTRY, rebatch=True, backup=backup)
        torch.testing.assert_close(ours[0]["weights"], plain[0]["weights"], rtol=1e-4, atol=1e-5)
        assert [rank["decoded"] for rank in ours] == [0, 0]
        assert ours[0]["padding"] + ours[1]["padding"] < 0.6 * (plain[0]["padding"] + plain[1]["padding"])
