"""The comparisons with DDP that `make test` runs. `test_balance.py` and its siblings have the variations."""

import pytest
import torch

from tests.scripts.test_balanced_backup_workers import assert_matches_ddp
from tests.support.own_loops.launch import train

pytestmark = pytest.mark.integration


def test_moved_batches_and_samples_give_ddps_weights(tmp_path):
    cases = {"batches": ("compare", {}), "samples": ("compare", {"rebatch": True, "per_token": True})}
    for results in train(tmp_path, "balanced:run_cases", cases=cases, has_teams=False):
        for case in cases:
            plain = results[case]["plain"]
            balanced = results[case]["balanced"]
            assert balanced["parts"] != plain["parts"]
            torch.testing.assert_close(balanced["weights"], plain["weights"], rtol=1e-5, atol=2e-6)


def test_backup_workers_give_ddps_weights_beside_a_slow_rank(tmp_path):
    options = {"faults": {"slow": 1}, "pass_s": 0.01, "epochs": 2}
    assert_matches_ddp(train(tmp_path, "backups:train", **options), **options)
