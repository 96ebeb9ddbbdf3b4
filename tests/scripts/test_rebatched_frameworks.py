"""`rebatch` in the frameworks' usual settings. The oracle is the same script without Ripieno."""

import pytest
import torch

from tests.support.own_loops.launch import train

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(600)]

ENTRY = "fine_tuning:run_cases"
CHECK_CALLS = 8  # of the model, before training
TOKEN_RATIOS = ("entropy", "mean_token_accuracy", "logits/chosen", "logits/rejected")


def combine(wrappers, **options):
    name = options.get("library", options["framework"])
    return {
        f"{name}, {wrapper}, {accumulate}": {"wrapper": wrapper, "accumulate": accumulate, **options}
        for wrapper in wrappers
        for accumulate in (1, 4)
    }


SHARDED = ("fsdp", "zero2", "zero3")
LAUNCHES = {
    "ddp": {
        **combine(["ddp"], framework="trainer"),
        **combine(["ddp"], framework="accelerate"),
        **combine(["ddp"], framework="lightning"),
        "trainer, own mean": {"framework": "trainer", "loss": "samples"},
        "trainer, negatives": {"framework": "trainer", "loss": "negatives"},
        "trainer, batch tokens": {"framework": "trainer", "loss": "batch tokens"},
        "accelerate, batch tokens": {"framework": "accelerate", "loss": "batch tokens"},
        "accelerate, unchecked": {"framework": "accelerate", "loss": "unchecked tokens"},
        "lightning, batch tokens": {"framework": "lightning", "loss": "batch tokens"},
        "lightning, numbered": {"framework": "lightning", "loss": "numbered"},
        "trainer, fsdp": {"framework": "trainer", "wrapper": "fsdp"},
    },
    "sharded": combine(SHARDED, framework="trainer") | combine(SHARDED, framework="accelerate"),
    "backup": {
        "trainer, stall": {"framework": "trainer", "accumulate": 1, "stall": 12},
        "tagging, stall": {"framework": "trainer", "library": "tagging", "accumulate": 1, "stall": 12},
        "lightning, stall": {"framework": "lightning", "accumulate": 1, "stall": 12},
    },
    "tokens": {
        name: case
        for library in ("tagging", "t5", "whisper")
        for name, case in combine(["ddp"], framework="trainer", library=library).items()
    }
    | {"fsdp": {"framework": "trainer", "wrapper": "fsdp", "accumulate": 1, "loss": "batch tokens"}},
    "trl": {
        **combine(["ddp"], framework="trainer", library="sft"),
        **combine(["ddp"], framework="trainer", library="dpo"),
        "reward": {"framework": "trainer", "library": "reward", "accumulate": 1},
    },
    "trl-sft-sharded": combine(SHARDED, framework="trainer", library="sft"),
    "trl-dpo-sharded": combine(SHARDED, framework="trainer", library="dpo"),
}
WHOLE_BATCHES = {"negatives": "in-batch negatives", "unchecked tokens": "tokens", "numbered": "batch_idx"}


def assert_same_training(plain, ours, options):
    assert isinstance(plain, dict), plain
    assert isinstance(ours, dict), ours
    torch.testing.assert_close(ours["weights"], plain["weights"], rtol=1e-4, atol=1e-5)
    assert ours["logged"].keys() == plain["logged"].keys()
    for name, values in plain["logged"].items():
        is_regrouped = name in TOKEN_RATIOS and options.get("accumulate") != 1  # a mean over the step's tokens
        assert ours["logged"][name] == pytest.approx(values, rel=1e-4, abs=0.05 if is_regrouped else 1e-5), name


@pytest.mark.parametrize(
    "launch", [pytest.param(launch, marks=[pytest.mark.soak] * (launch != "ddp")) for launch in LAUNCHES]
)
def test_rebatched_steps_give_the_plain_weights_and_logs_within_its_memory(tmp_path, launch):
    if launch.startswith("trl"):
        pytest.importorskip("trl")
    balancing = {"rebatch": True} | ({"backup": True} if launch == "backup" else {})
    runs = [train(tmp_path, ENTRY, cases=LAUNCHES[launch], balancing=given) for given in ({}, balancing)]
    for case, options in LAUNCHES[launch].items():
        print(case)
        assert_rebatched(*([rank[case] for rank in ranks] for ranks in runs), options)


def assert_rebatched(plain, ours, options):
    for pair in zip(plain, ours, strict=True):
        assert_same_training(*pair, options)
    before, after = (ranks[0]["shapes"] + ranks[1]["shapes"] for ranks in (plain, ours))
    assert max(after) <= max(before)
    reason = ours[0]["output"].partition("only whole batches are moved")[2]
    if cause := WHOLE_BATCHES.get(options.get("loss")):
        assert cause in reason.splitlines()[0]
    else:
        assert not reason
        assert "no work is moved" not in ours[0]["output"]
        checked = 0 if options["framework"] == "accelerate" and "loss" not in options else CHECK_CALLS
        assert {shape for rank in ours for shape in rank["shapes"][checked:]} - set(before)


@pytest.mark.soak
def test_a_loop_that_clips_in_every_pass_is_refused(tmp_path):
    cases = {"clips": {"framework": "accelerate", "accumulate": 1, "clips_always": True}}
    results = train(tmp_path, ENTRY, 1, cases=cases, balancing={"rebatch": True})
    assert "sync_gradients" in results[0]["clips"]


@pytest.mark.soak
def test_trls_grpo_keeps_its_sampler_and_its_weights(tmp_path):
    pytest.importorskip("trl")
    cases = {"grpo": {"framework": "trainer", "library": "grpo"}}
    settings = ({}, {"rebatch": True}, {"backup": True})
    plain, *others = (train(tmp_path, ENTRY, cases=cases, balancing=given)[0]["grpo"] for given in settings)
    for ours in others:
        assert isinstance(ours, dict), ours
        torch.testing.assert_close(ours["weights"], plain["weights"], rtol=1e-4, atol=1e-5)
        assert ours["output"].count("used as it is") == 1
