"""The cache of frozen blocks. The oracle is a plain loop with the same samples and seeds."""

import logging
import sqlite3

import pytest
import torch

from ripieno.trainers import Context, Split, fingerprint, run_kind
from ripieno.trainers.errors import ModelUnsupported
from ripieno.trainers.model_execution_options import ComputeOptions, FrozenCacheOptions
from ripieno.trainers.models.model_construction import build_model
from ripieno.trainers.rng_seeding import seed_rngs
from ripieno.trainers.training.frozen_cache import admission, cached_passes
from ripieno.trainers.training.frozen_cache.block_calls import FrozenBlocks
from ripieno.trainers.training.frozen_cache.output_store import OutputStore
from tests.support.frozen_block_tasks import MIDDLES, Apply, Scaled, Texts

BATCH, EPOCHS, RATE = 8, 4, 0.05


def make_context(task, folder=None, **options):
    options = FrozenCacheOptions(**{"is_forced": True, "batch_size": BATCH, **options})
    task._compute = ComputeOptions(frozen_cache=options)
    context = Context(task, 0)
    context.frozen_cache.store.make_folder = folder and (lambda: folder)
    return context


def run_trial(context, model=None, inputs=None, start=0, end=EPOCHS):
    optimizer = {"name": "sgd", "lr": RATE}
    trial = {"model": model or {}, "batch_size": BATCH, "optimizer": optimizer, "number": 0, "seed": 0}
    return run_kind("trial", inputs or {}, {**trial, "start": start, "end": end, "validation": 0}, context)


def run_plain_loop(task, arguments, epochs):
    context = Context(task, 0)
    with seed_rngs(0, context.device):
        model = build_model(task, arguments).train()
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=RATE)
    steps = ((epoch, indices) for epoch in range(epochs) for indices in context.order(epoch).split(BATCH))
    for number, indices in enumerate(context.iter_steps(Split.TRAIN, steps)):
        with context.for_work(number).randomness():
            optimizer.zero_grad()
            loss = task.loss(model, context.batch(Split.TRAIN, indices))
            (loss.mean if isinstance(loss, tuple) else loss).backward()
            optimizer.step()
    with context.evaluation_mode():
        ((_, batch),) = context.batches(Split.VALIDATION, torch.arange(context.samples(Split.VALIDATION)))
        loss = task.loss(model.eval(), batch)
    return model.state_dict(), float(loss.mean if isinstance(loss, tuple) else loss)


def require_plain_result(context, plain_task, model=None, epochs=EPOCHS, tolerance=1e-5):
    outputs, metrics = run_trial(context, model, end=epochs)
    state, loss = run_plain_loop(plain_task, model or {}, epochs)
    got = context.model(model or {}).layout.to_state_dict(outputs["weights"])
    torch.testing.assert_close(dict(got), dict(state), rtol=0, atol=tolerance)
    assert metrics["validation_loss"] == pytest.approx(loss, rel=10 * tolerance)


def list_refusals(context, model=None):
    """Return the reasons against a cache, for training and for validation; None where there is one."""
    decisions = context.frozen_cache._decisions[context.model(model or {}).module]
    return [each if isinstance(each, str) else None for each in decisions.values()]


@pytest.fixture
def computed(monkeypatch):
    """The number of samples in each pass that has really run the frozen blocks for the cache."""
    sizes = []
    for run in (FrozenBlocks.record, FrozenBlocks.repeat):
        monkeypatch.setattr(
            FrozenBlocks, run.__name__, lambda *all_, run=run: sizes.append(len(all_[2][0])) or run(*all_)
        )
    return sizes


@pytest.fixture
def skipped(monkeypatch):
    """The blocks of each pass that was begun without them."""
    passes, run_with = [], FrozenBlocks.run_with
    monkeypatch.setattr(FrozenBlocks, "run_with", lambda *given: passes.append(str(given[0])) or run_with(*given))
    return passes


OTHERS = ["trained embedding", "detached trained embedding", "skip connection", "skip connection for some", "hook"]
OTHERS += [
    "padding after a warm-up",
    "pooled padding",
    "pooled padding, zero head",
    "augmentation",
    "left padding",
    "no lengths",
]


@pytest.mark.parametrize("kind", [*MIDDLES, *OTHERS])
def test_traps_give_the_plain_loops_weights_and_loss(kind):
    require_plain_result(make_context(Texts(kind)), Texts(kind))


@pytest.mark.parametrize(
    ("kind", "calls"), [("plain", 1), ("in place", 1), ("lengths from costs", 1), ("two calls", 2)]
)
def test_each_sample_is_computed_once(computed, skipped, kind, calls):
    require_plain_result(context := make_context(Texts(kind)), Texts(kind))
    assert list_refusals(context) == [None, None]
    assert len(skipped) > EPOCHS * 32 / BATCH * calls
    assert all(blocks.endswith("blocks.2") for blocks in skipped)
    assert computed.count(1) <= 32 * calls + 2
    computed.clear()
    run_trial(context)
    assert not computed


@pytest.mark.parametrize(
    ("kind", "cause"),
    [
        ("trained embedding", "embedding.weight"),
        ("detached trained embedding", "embedding.weight"),
        ("own generator", "generator"),
        ("augmentation", "augmentation"),
        ("pooled padding, zero head", "padding"),
        ("rescaled outliers", "rest of its batch"),
        ("mixed rows", "rest of its batch"),
        ("left padding", "left"),
        ("no lengths", "attention_mask"),
        ("changing buffer", "blocks.1.scale"),
    ],
)
def test_a_refusal_names_its_cause(kind, cause):
    run_trial(context := make_context(Texts(kind)), end=1)
    assert cause in list_refusals(context)[0]


def test_dropout_ends_the_blocks_in_training_but_not_in_validation(skipped):
    run_trial(make_context(Texts("dropout")), end=1)
    assert (skipped[0].split()[-1], skipped[-1].split()[-1]) == ("blocks.0", "blocks.2")


def test_validation_has_the_plain_bits():
    plain = Context(Texts(), 0)
    weights = {"weights": run_trial(plain)[0]["weights"]}
    work = "evaluate", weights, {"model": {}, "split": "validation", "start": 0, "count": 8}
    cached = make_context(Texts())
    assert run_kind(*work, cached) == run_kind(*work, cached) == run_kind(*work, plain)
    assert list_refusals(cached) == [None]


def test_trials_share_blocks_only_where_their_arguments_leave_those_alone(computed):
    context = make_context(Texts("clamped"))
    run_trial(context)
    computed.clear()
    require_plain_result(context, Texts("clamped"), {"classes": 4})
    assert len(computed) == 3  # the tests of the new model
    require_plain_result(context, Texts("clamped"), {"limit": 0.1})
    assert len(computed) > 20


def test_other_frozen_weights_get_their_own_outputs():
    cached, plain = make_context(Texts()), Context(Texts(), 0)
    first = run_kind("init", {}, {"model": {}}, plain)[0]["weights"]
    run_trial(cached)
    other = {"weights": {**first, "frozen.blocks.0.weight": torch.full((8, 8), 0.1)}}
    got, expected = (run_trial(context, inputs=other)[0]["weights"] for context in (cached, plain))
    torch.testing.assert_close(got, expected, rtol=0, atol=1e-5)


def test_data_that_changes_between_epochs_is_computed_again():
    contexts = make_context(Texts()), Context(Texts(), 0)
    for context in contexts:
        run_trial(context)
        for ids, _ in (*context.dataset(Split.TRAIN), *context.dataset(Split.VALIDATION)):
            ids[0] = 1
    (got, scores), (expected, plain_scores) = map(run_trial, contexts)
    torch.testing.assert_close(got["weights"], expected["weights"], rtol=0, atol=1e-5)
    assert scores == pytest.approx(plain_scores, rel=1e-4)


def test_bits_depend_neither_on_the_worker_nor_on_the_store(tmp_path, computed):
    def hash_weights(context, **options):
        return fingerprint(run_trial(context, **options)[0]["weights"])

    expected = hash_weights(make_context(Texts(), tmp_path))
    computed.clear()
    assert hash_weights(make_context(Texts(), tmp_path)) == expected
    assert len(computed) < 10  # the tests, and one sample of each length
    half = run_trial(make_context(Texts()), end=1.5)[0]
    assert hash_weights(make_context(Texts()), inputs=half, start=1.5) == expected
    assert hash_weights(make_context(Texts(), tmp_path / "missing")) == expected


def test_outputs_beyond_the_budget_are_computed_plainly():
    context = make_context(Texts(), budget_bytes=1000)
    got, expected = (fingerprint(run_trial(each)[0]["weights"]) for each in (context, Context(Texts(), 0)))
    assert got == expected
    assert "cache_frozen_gb" in list_refusals(context)[0]


def test_a_full_store_keeps_its_size_and_its_latest_values(tmp_path, caplog):
    store, budget = OutputStore(), 1 << 19
    store.make_folder = lambda: tmp_path
    store.open(budget)
    with caplog.at_level(logging.WARNING):
        for number in range(100):
            store.write(bytes([number]), [torch.full((50, 100), float(number)).T])
    kept = {number: found[0] for number in range(100) if (found := store.read(bytes([number])))}
    assert min(kept) > 50
    assert all(each.eq(number).all() and each.stride() == (1, 100) for number, each in kept.items())
    assert len(caplog.records) == 1
    database = sqlite3.connect(next(tmp_path.glob("*.db")))
    assert database.execute("SELECT page_count * page_size FROM pragma_page_count, pragma_page_size").fetchone() <= (
        budget,
    )
    database.close()


def test_by_default_a_tiny_model_is_left_alone(computed, skipped):
    run_trial(make_context(Texts(), is_forced=False, epochs=100))
    assert not computed
    assert not skipped


def test_a_late_dependence_on_the_batch_ends_the_run(monkeypatch):
    monkeypatch.setattr(cached_passes, "AUDIT_EVERY", 6)
    context, is_late = make_context(Texts()), []
    context.model({}).module.blocks[1].forward = Apply(
        lambda states: states.roll(1, 0) if len(states) > 1 and is_late else states
    ).forward
    run_trial(context, end=1)
    is_late.append(True)
    with pytest.raises(ModelUnsupported, match="cache_frozen: false"):
        run_trial(context)


class EqualTexts(Texts):
    def data(self, split):
        return [(ids[:3], label) for ids, label in super().data(split)]


@pytest.mark.parametrize("kind", ["plain", "centered if large", "mixed rows", "mixed rows if large"])
def test_samples_of_one_shape_are_computed_in_groups_where_no_bit_depends_on_the_group(computed, kind):
    require_plain_result(context := make_context(EqualTexts(kind)), EqualTexts(kind))
    if kind == "plain":
        assert len(computed) < 12
        half = run_trial(make_context(EqualTexts()), end=1.5)[0]
        resumed = run_trial(make_context(EqualTexts()), inputs=half, start=1.5)[0]
        assert fingerprint(resumed["weights"]) == fingerprint(run_trial(context)[0]["weights"])


def test_after_a_failed_audit_no_retry_or_evaluation_on_the_host_succeeds(tmp_path, monkeypatch):
    other, context = make_context(Texts(), tmp_path), make_context(Texts(), tmp_path)
    weights = {"weights": run_trial(other, end=1)[0]["weights"]}
    monkeypatch.setattr(cached_passes, "AUDIT_EVERY", 6)
    is_late = []
    context.model({}).module.blocks[1].forward = lambda x: x.roll(1, 0) if len(x) > 1 and is_late else x
    run_trial(context, end=1)
    is_late.append(True)
    for worker in (context, context, other):
        with pytest.raises(ModelUnsupported, match="audit"):
            run_trial(worker)
    with pytest.raises(ModelUnsupported, match="audit"):
        run_kind("evaluate", weights, {"model": {}, "split": "test", "start": 0, "count": 8}, other)


class Mixing(Scaled):
    def forward(self, states):
        return states + self.scale * states.roll(1, 0)


class Switched(Texts):
    def model(self):
        model = super().model()
        model.blocks[1] = Mixing(0.0)
        return model

    def after_step(self, model, step):
        model.blocks[1].scale.add_(0.1)


def test_a_buffer_that_a_hook_changes_rules_out_the_cache_in_training():
    cached = make_context(Switched())
    got, expected = (run_trial(context)[0]["weights"] for context in (cached, Context(Switched(), 0)))
    assert fingerprint(got) == fingerprint(expected)


def test_by_default_large_trainable_parameters_are_not_copied_for_the_tests(monkeypatch):
    monkeypatch.setattr(cached_passes, "MIN_FROZEN_PARAMETERS", 1)
    monkeypatch.setattr(admission, "MAX_COPIED_BYTES", 100)
    monkeypatch.setattr(admission, "isolate", None)
    run_trial(context := make_context(Texts(), is_forced=False, epochs=100), end=1)
    assert all("cache_frozen: true" in why for why in list_refusals(context))
