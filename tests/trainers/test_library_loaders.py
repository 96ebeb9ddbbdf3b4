"""A loader whose batches cannot be read by index is used as it is. The oracle is the script without Ripieno."""

from itertools import product

import pytest
import torch

from tests.support.own_loops.launch import train
from tests.support.own_loops.library_loaders import train_alone

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(600)]

ENTRY = "library_loaders:run_cases"


def assert_as_is(results, case, plain):
    trained, output = results[case]
    torch.testing.assert_close(trained, plain, rtol=1e-5, atol=1e-6, msg=lambda text: f"{case}: {text}")
    can_move = case[1] in ("reshuffling", "generator") and case[2] != "backup"
    assert output.count("used as it is") == (0 if can_move else 1), case
    assert "no straggler" not in output


@pytest.mark.parametrize("form", ["ddp", "backup", pytest.param("fsdp", marks=pytest.mark.soak)])
def test_a_resumed_loop_trains_on_each_ranks_own_batches(tmp_path, form):
    cases = [("own", kind, form) for kind in ("subclass", "uneven stream", "shards", "reshuffling")]
    results, _ = train(tmp_path, ENTRY, cases=cases)
    for case in cases:
        assert_as_is(results, case, train_alone(case[1]))


@pytest.mark.soak
def test_the_frameworks_give_the_plain_scripts_weights_and_losses(tmp_path):
    scripts = list(product(("trainer", "accelerate", "lightning"), ("subclass", "stream", "reshuffling")))
    scripts.append(("lightning", "generator"))
    results = {}
    for forms in (["plain", "ddp"], ["backup"]):
        results |= train(tmp_path, ENTRY, cases=[(*script, form) for script in scripts for form in forms])[0]
    for script, form in product(scripts, ("ddp", "backup")):
        assert_as_is(results, (*script, form), results[*script, "plain"][0])
