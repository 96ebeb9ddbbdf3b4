"""Balanced steps in transformers, Lightning and Accelerate. The oracle is the same script without them."""

import pytest
import torch

from tests.support.own_loops.launch import train

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]

EQUAL = {  # a case that resumes reads the checkpoints of the one before it
    "transformers, mean over tokens": {},
    "transformers, resumed": {"resume": 5, "num_train_epochs": 3},
    "transformers, mean over batches": {"per_batch": True, "max_steps": 6},
    "transformers, slow rank": {"is_slow": True, "num_train_epochs": 3},
    "lightning": {"saves_within": True},
    "lightning, resumed within a step": {"resume": "within"},
    "lightning, synchronized in each step": {"misuse": "collective"},
    "lightning, resumed": {"resume": 5},
    "lightning, limited": {"limit_train_batches": 9, "val_check_interval": 3},
    "lightning, slow rank": {"is_slow": True, "max_epochs": 3},
    "accelerate": {},
    "accelerate, resumed and stopped": {"skip": 4, "max_steps": 5, "loading": {"use_seedable_sampler": True}},
    "accelerate, slow rank": {"is_slow": True, "cost": None, "epochs": 3},
    "accelerate, bf16": {"mixed_precision": "bf16", "loading": {"split_batches": True}, "epochs": 1},
}
PINNED = {"accelerate, collective": {"misuse": "collective"}}
REFUSED = {
    "transformers, own counts": ({"average_tokens_across_devices": False}, "average_tokens_across_devices"),
    "transformers, order of bases": ({"misuse": "order"}, "training_step"),
    "transformers, batch size search": ({"auto_find_batch_size": True}, "auto_find_batch_size"),
    "lightning, manual": (
        {"misuse": "manual", "accumulate_grad_batches": 1, "gradient_clip_val": None},
        "automatic_optimization",
    ),
    "lightning, two loaders": ({"misuse": "two loaders"}, "one training DataLoader"),
    "lightning, batch hook": ({"misuse": "batch hook"}, "on_train_batch_end"),
    "accelerate, unwrapped": ({"misuse": "unwrapped"}, "accelerator.prepare"),
    "accelerate, uneven": ({"loading": {"even_batches": False}}, "even_batches"),
    "accelerate, no accumulate": ({"misuse": "no accumulate", "cost": None}, "accelerator.accumulate"),
    "accelerate, scheduler": ({"step_scheduler_with_optimizer": False, "cost": None}, "learning rate"),
}


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    cases = {name: (name.split(",")[0], False, options) for name, options in (EQUAL | PINNED).items()}
    cases |= {name: (name.split(",")[0], True, options) for name, (options, _) in REFUSED.items()}
    return train(tmp_path_factory.mktemp("frameworks"), "balanced_frameworks:run_cases", cases=cases)


@pytest.mark.parametrize("case", EQUAL)
def test_moved_batches_give_the_unbalanced_scripts_logs_and_weights(ranks, case):
    results = [rank[case] for rank in ranks]
    for result in results:
        assert isinstance(result, dict), result
        for key in ("logged", "weights"):
            torch.testing.assert_close(result["balanced"][key], result["plain"][key], rtol=1e-5, atol=2e-6)
    plain, balanced = (torch.tensor([result[key]["passes"] for result in results]) for key in ("plain", "balanced"))
    assert balanced.sum(0).tolist() == plain.sum(0).tolist()
    assert balanced.tolist() != plain.tolist()
    if EQUAL[case].get("is_slow"):
        assert balanced[1].sum() < balanced[0].sum()


@pytest.mark.parametrize("case", PINNED)
def test_a_collective_in_each_pass_gives_the_unbalanced_scripts_results(ranks, case):
    for rank in ranks:
        torch.testing.assert_close(rank[case]["balanced"], rank[case]["plain"], rtol=1e-5, atol=2e-6)


@pytest.mark.parametrize("case", REFUSED)
def test_what_cannot_be_balanced_is_refused_by_name(ranks, case):
    for rank in ranks:
        assert REFUSED[case][1] in rank[case]
