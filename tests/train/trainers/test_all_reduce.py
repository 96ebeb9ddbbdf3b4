"""The arithmetic of the collective exchange, in one process and between threads connected by real gloo groups."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from functools import partial

import msgspec
import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from ripieno.trainers import Context, Weighted, fingerprint, run_kind
from ripieno.trainers.errors import ExchangeAborted, ModelChanged, OverlapUnsafe
from ripieno.trainers.gradient_exchange import gradient_buckets, process_group
from ripieno.trainers.gradient_exchange.backward_overlap import LocalGradient
from ripieno.trainers.gradient_exchange.gradient_averaging import average
from ripieno.trainers.gradient_exchange.gradient_buckets import plan_buckets, split_into_tiles
from ripieno.trainers.gradient_exchange.process_group import Group
from ripieno.trainers.gradient_exchange.rendezvous import GatheredStore, Mailbox, RelayedStore, find_unreachable
from ripieno.trainers.operations.all_reduce_replica import Replica, StepParams, export
from ripieno.trainers.operations.batch_gradient import GradientParams
from ripieno.trainers.operations.gradient_for_all_reduce import stream_gradient
from ripieno.trainers.tensors.safetensors_encoding import same_bits
from ripieno.trainers.weights.flat_parameter_layout import Layout
from tests.support.digits_task import Digits, MixedDigits

CPU = torch.device("cpu")
SIZES = (1, 300_001, 255, 256, 7, 140_000)


@pytest.fixture(autouse=True)
def _several_buckets(monkeypatch):
    monkeypatch.setattr(gradient_buckets, "SMALLEST", 1 << 18)
    plan_buckets.cache_clear()
    yield
    plan_buckets.cache_clear()


def make_layout(dtype=torch.float32):
    module = nn.ParameterList(nn.Parameter(torch.zeros(size, dtype=dtype)) for size in SIZES)
    module.register_buffer("mask", torch.tensor([-torch.inf, 1e-9, 1e9]))
    module.register_buffer("mean", torch.zeros(2))
    module.register_buffer("count", torch.tensor(0))
    layout = Layout.from_module(module)
    return layout, layout.flatten_state(module.state_dict())


def draw_gradients(weights, count, magnitude=1.0):
    generator, flat = torch.Generator().manual_seed(count), weights["parameters"]
    return [
        {
            **weights,
            "parameters": (torch.randn(len(flat), generator=generator, dtype=torch.float64) * magnitude).to(flat.dtype),
            "buffer.mean": torch.full((2,), float(number)),
            "buffer.count": torch.tensor(number + 1),
        }
        for number in range(count)
    ]


def mean_of(layout, weights, values, positions, group, wire_dtype="int32"):
    own = {position: LocalGradient(len(layout.pieces)) for position in positions}
    for position, gradient in own.items():
        gradient.finish_from(layout, values[position])
    shares = [float(number + 1) for number in range(len(values))]
    return average(layout, weights, own, shares, shares, group, wire_dtype)


def alone(layout, weights, values):
    return mean_of(layout, weights, values, range(len(values)), Group(CPU))


def on_members(size, work):
    """Run `work(group)` on each member of a new gloo group."""
    mailbox = Mailbox()

    def member(rank):
        store, group = RelayedStore(mailbox, 1, mailbox.deliver), Group(CPU)
        assert find_unreachable(store, rank, size, "127.0.0.1") == []
        group.connect(store, rank, size, "127.0.0.1")
        return group, work(group)

    with ThreadPoolExecutor(size) as pool:
        members = list(pool.map(member, range(size)))
    for group, _ in members:
        group.close()
    return [result for _, result in members]


@pytest.mark.parametrize("sizes", [SIZES, (0, 5), (1 << 24, 3), (10,) * 3000])
def test_buckets_cover_every_element_once(sizes):
    flat, again = torch.arange(sum(sizes), dtype=torch.float64), torch.zeros(sum(sizes), dtype=torch.float64)
    buckets = plan_buckets(sizes)
    for bucket in buckets:
        bucket.unpack(bucket.pack(flat.split(sizes), flat.dtype, CPU), again)
    assert torch.equal(again, flat)
    assert sum(segment.size for bucket in buckets for segment in bucket.segments) == len(flat)


@pytest.mark.parametrize(
    ("dtype", "magnitude", "error"),
    [
        (torch.float32, 1.0, 1e-7),
        (torch.float32, 1e-25, 1e-7),
        (torch.float32, 1e37, 1e-7),
        (torch.float64, 1e200, 1e-15),
        (torch.bfloat16, 1.0, 3e-3),
    ],
)
def test_the_integer_mean_is_the_float64_mean_up_to_rounding(dtype, magnitude, error):
    layout, weights = make_layout(dtype)
    values = draw_gradients(weights, 5, magnitude)
    expected = sum(value["parameters"].double() / magnitude * (n + 1) / 15 for n, value in enumerate(values))
    found = alone(layout, weights, values).gradient.double() / magnitude
    assert (found - expected).norm() <= error * expected.norm()


@pytest.mark.parametrize("capacity", [0, 1 << 21])
def test_tiles_leave_a_bucket_as_it_is_sent_by_an_accelerator_or_an_earlier_release(capacity):
    gradients = torch.arange(sum(SIZES), dtype=torch.float32).split(SIZES)
    for bucket in plan_buckets(SIZES, capacity):
        tiles = [tile.pack(gradients, torch.float32, CPU) for tile in split_into_tiles(bucket)]
        assert torch.equal(torch.cat(tiles), bucket.pack(gradients, torch.float32, CPU))


@pytest.mark.parametrize("smallest", [1 << 18, 1 << 21])  # large parameters have buckets of their own, or only tiles
def test_the_mean_matches_its_formula_and_does_not_modify_the_gradients(smallest, monkeypatch):
    monkeypatch.setattr(gradient_buckets, "SMALLEST", smallest)
    layout, weights = make_layout()
    values = draw_gradients(weights, 2)
    values[1]["unused"] = torch.tensor([1])
    before = [fingerprint(value) for value in values]
    expected = []
    for number, parts in enumerate(zip(*(value["parameters"].split(SIZES) for value in values), strict=True)):
        padded = nn.functional.pad(torch.stack(parts), (0, -SIZES[number] % 256)).view(2, -1, 256).numpy()
        padded[1] *= number != 1
        scales = np.ldexp(np.float32(1), 30 - np.frexp(np.abs(padded).max((0, 2)))[1])[:, None]
        total = sum(np.rint(blocks * (scales * np.float32(0.5))).astype(np.int32) for blocks in padded)
        expected.append(torch.from_numpy(total.astype(np.float32) / scales).view(-1)[: SIZES[number]])
    own = {position: LocalGradient(len(SIZES)) for position in range(2)}
    for position, gradient in own.items():
        gradient.finish_from(layout, values[position])
    out = torch.full_like(weights["parameters"], torch.nan)
    assert same_bits(average(layout, weights, own, [1, 1], [1, 1], Group(CPU), out=out).gradient, torch.cat(expected))
    assert [fingerprint(value) for value in values] == before


def test_a_small_parameter_keeps_its_precision_beside_a_huge_one():
    layout, weights = make_layout()
    values = draw_gradients(weights, 2)
    for value in values:
        value["parameters"][0] = 1e-12
    assert float(alone(layout, weights, values).gradient[0]) == pytest.approx(1e-12, rel=1e-6)


def test_buffers_are_averaged_exactly_and_a_parameter_is_unused_only_if_unused_everywhere():
    layout, weights = make_layout()
    values = draw_gradients(weights, 2)
    values[0]["unused"], values[1]["unused"] = torch.tensor([0, 2]), torch.tensor([2, 4])
    mean = alone(layout, weights, values)
    assert mean.unused == {2}
    assert mean.buffers.keys() == {"buffer.mean", "buffer.count"}
    assert (mean.buffers["buffer.mean"].tolist(), int(mean.buffers["buffer.count"])) == (pytest.approx([2 / 3] * 2), 1)


@pytest.mark.parametrize("one_hop_members", [16, 0])
@pytest.mark.parametrize("holders", [[[0], [1], [2]], [[], [2, 0], [1]], [[], [0], []]])
def test_every_member_gets_the_single_process_bits_for_any_gradient_placement(holders, one_hop_members, monkeypatch):
    monkeypatch.setattr(process_group, "ONE_HOP_MEMBERS", one_hop_members)  # 0: as large groups and NCCL do it
    layout, weights = make_layout()
    values = draw_gradients(weights, sum(map(len, holders)))
    values[0]["parameters"][3] = -0.0
    expected = alone(layout, weights, values)
    for mean in on_members(3, lambda group: mean_of(layout, weights, values, holders[group.rank], group)):
        assert same_bits(mean.gradient, expected.gradient)
        assert fingerprint(mean.buffers) == fingerprint(expected.buffers)
    assert len(values) > 1 or same_bits(expected.gradient, values[0]["parameters"])


@pytest.mark.parametrize("holders", [[[0], [1], [2]], [[], [2, 0], [1]]])
def test_buffers_that_keep_changing_have_the_same_bits_as_in_their_first_step(holders):
    layout, weights = make_layout()
    first = draw_gradients(weights, 3)
    steps = [
        first,
        [{**value, "buffer.mean": torch.tensor([-0.0, 0.1 * n])} for n, value in enumerate(first)],
        [{**value, "buffer.count": weights["buffer.count"]} for value in first],
        [*first[:2], {**first[2], "buffer.mask": torch.tensor([-torch.inf, 0.0, 1.0])}],
        [{**value, "buffer.mean": torch.full((3,), float(n))} for n, value in enumerate(first)],
    ]

    def work(group):
        return [fingerprint(mean_of(layout, weights, one, holders[group.rank], group).buffers) for one in steps]

    assert on_members(3, work) == [[fingerprint(alone(layout, weights, values).buffers) for values in steps]] * 3


def test_a_bfloat16_exchange_is_inexact_but_equal_on_all_members():
    layout, weights = make_layout()
    values = draw_gradients(weights, 3)
    expected = alone(layout, weights, values).gradient
    first, *others = on_members(3, lambda group: mean_of(layout, weights, values, [group.rank], group, "bfloat16"))
    assert all(same_bits(first.gradient, other.gradient) for other in others)
    assert 0 < (first.gradient - expected).norm() < 1e-2 * expected.norm()


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
@pytest.mark.parametrize("holders", [[[0], [1]], [[], [0, 1]], [[1], [], [0]]])
def test_a_float32_exchange_adds_the_weighted_gradients_as_ddp_does(holders, dtype):
    layout, weights = make_layout(dtype)
    values = draw_gradients(weights, 2)
    first, second = (value["parameters"].to(torch.promote_types(dtype, torch.float32)) for value in values)
    expected = (first * (1 / 3) + second * (2 / 3)).to(dtype)
    means = on_members(len(holders), lambda g: mean_of(layout, weights, values, holders[g.rank], g, "float32").gradient)
    assert all(same_bits(means[0], mean) for mean in means)
    if max(map(len, holders)) == 1:
        assert torch.equal(means[0], expected)
    torch.testing.assert_close(means[0], expected)


def sum_words(weights):
    """The checksum as the journals of earlier releases have it."""
    contents = [tensor.reshape(-1).view(torch.uint8).numpy().tobytes() for tensor in weights.values()]
    words = np.frombuffer(b"".join(data + bytes(-len(data) % 8) for data in contents), np.int64)
    return int(words.sum()) % (2**52 - 1)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("sizes", [(256, 64, 7), (3, 256, 8), (8, 0, 4)])
def test_a_checksum_has_one_value_whether_or_not_a_pass_shares_it(sizes, dtype):
    module = nn.ParameterList(nn.Parameter(torch.randn(size).to(dtype)) for size in sizes)
    buffers = [torch.randn(4), torch.randn(3), torch.randn(2, 3), torch.randn(10_000), torch.tensor(-5), torch.empty(0)]
    for number, buffer in enumerate([*buffers, torch.tensor(0.5), torch.ones(8, dtype=torch.bool)]):
        module.register_buffer(f"buffer{number}", buffer)
    layout = Layout.from_module(module)
    replica = Replica.load({"weights": layout.flatten_state(module.state_dict())}, CPU)
    assert int(replica.checksum()) == sum_words(replica.weights)
    replica.checksums.sum_parameters(replica.weights, layout)
    assert int(replica.checksums.sum_weights(replica.weights, may_reuse=True)) == sum_words(replica.weights)
    replica.weights["parameters"][5] += 1  # the check before a save must not trust earlier sums
    assert int(replica.checksum()) == sum_words(replica.weights)


class ClampedLater(Digits):
    """Modifies one weight behind autograd's back, once `name` is set."""

    name = ""

    def loss(self, model, batch):
        if self.name:
            model.get_parameter(self.name).data.view(-1)[-1] = 0.25
        return super().loss(model, batch)


@pytest.mark.parametrize("name", ["0.weight", "0.bias", "2.bias"])
def test_a_pass_that_shares_the_checksums_is_found_to_modify_a_parameter_in_any_step(name):
    context, optimizer = Context(ClampedLater(), 3), {"name": "sgd", "lr": 0.1}
    replica = Replica.load(run_kind("init", {}, {"model": {}, "optimizer": optimizer}, context)[0], CPU)
    layout, request = context.model({}).layout, msgspec.convert(gradient_params(), GradientParams)
    step = {"gradients": [0], "samples": [30], "optimizer": optimizer, "model": {}, "keep_mean": False}

    def take_step():
        gradient = LocalGradient(len(layout.pieces))
        stream_gradient(request, replica.weights, context, gradient, checksums=replica.checksums)
        mean = average(layout, replica.weights, {0: gradient}, [1.0], [1.0], Group(CPU))
        return replica.step(mean, msgspec.convert(step, StepParams), context.stepper({}, optimizer), context)

    for _ in range(3):
        assert take_step()["checksum"] == sum_words(replica.weights)
    context.task.name = name
    for _ in range(2):
        with pytest.raises(ModelChanged, match=name):
            take_step()
        replica.checksum()


def test_a_replica_reaches_a_peer_unchanged():
    tensors = {"a": torch.randn(1000), "count": torch.tensor(3), "empty": torch.empty(0, 2), "b": torch.ones(2, 3) > 0}
    _, received = on_members(2, lambda group: group.receive(0) if group.rank else group.send(tensors, 1))
    assert fingerprint(received) == fingerprint(tensors)


def train_with_frozen_base(steps):
    """Return a replica and the aggregator's outputs after the same steps, from a base other than the task's own."""

    class Frozen(Digits):
        def model(self):
            model = super().model()
            model[0].requires_grad_(False)
            return model

    context, optimizer = Context(Frozen(), 3), {"name": "sgd", "lr": 0.1}
    central = dict(run_kind("init", {}, {"model": {}, "optimizer": optimizer}, context)[0])
    central["weights"] = {**central["weights"], "frozen.0.weight": torch.full((32, 64), 0.01)}
    replica, layout = Replica.load(central, CPU), context.model({}).layout
    for block, options in enumerate(steps):
        params = {
            "gradients": [0],
            "samples": [30],
            "optimizer": optimizer,
            "model": {},
            "keep_mean": False,
            "clip_norm": None,
            **options,
        }
        value = run_kind("gradient", central, gradient_params(block=block), context)[0]["gradient"]
        outputs, _ = run_kind("aggregate", {**central, "gradient.0": value}, params, context)
        central = {**outputs, "kept.0": outputs["weights"]}
        mean = mean_of(layout, replica.weights, [value], [0], Group(CPU))
        replica.step(mean, msgspec.convert({**params, "keep": 1}, StepParams), context.stepper({}, optimizer), context)
    return replica, central


def list_frozen(tensors):
    return [key for key in tensors if key.endswith("frozen.0.weight")]


@pytest.mark.parametrize("steps", [[{"ema": 0.5}] * 2, [{"lawa": []}, {"lawa": ["kept.0"]}]])
def test_averages_share_the_frozen_parameters_and_snapshots_leave_them_out(steps):
    replica, central = train_with_frozen_base(steps)
    shards = {f"shard.{number}": replica.shard(number, 2) for number in range(2)}
    assert not any(map(list_frozen, shards.values()))
    for one in (replica, Replica.load({**shards, "weights": central["weights"]}, CPU), Replica.load(central, CPU)):
        assert list_frozen(one.tensors()) == ["weights/frozen.0.weight"]
        for name, part in export(one, {"parts": list(replica.parts)}).items():
            assert fingerprint(part) == fingerprint(central[name])


@pytest.mark.parametrize("returning", [False, True])
def test_only_a_member_without_the_frozen_parameters_is_sent_them(returning):
    replica, _ = train_with_frozen_base([{"ema": 0.5}])
    sent = []

    def transfer(group):
        if group.rank:
            return Replica.receive(group, 0, replica.frozen if returning else {})
        send = group.send
        group.send = lambda tensors, rank: sent.extend(tensors) or send(tensors, rank)
        return replica.send(group, 1)

    assert fingerprint(on_members(2, transfer)[1].tensors()) == fingerprint(replica.tensors())
    assert len(list_frozen(sent)) == (0 if returning else 1)


def test_closing_a_group_releases_the_peer_that_waits():
    def work(group):
        if group.rank:
            return group.close()
        with pytest.raises(ExchangeAborted):
            group.start_sum(torch.ones(10, dtype=torch.int32))()
        return None

    on_members(2, work)


class UnevenWeights(MixedDigits):
    """Micro-batches weigh differently, so gradients are divided after backward."""

    def loss(self, model, batch):
        return Weighted(super().loss(model, batch), float(batch[1].sum()) + 1)


def gradient_params(**more):
    return {"epoch": 0, "block": 1, "batch_size": 30, "model": {}, **more}


@pytest.mark.parametrize("task", [MixedDigits, UnevenWeights])
@pytest.mark.parametrize("more", [{}, {"micro_batch_size": 8}, {"precision": "float16", "loss_scale": 2.0**24}])
def test_a_streamed_gradient_has_the_bits_of_an_ordinary_one(task, more):
    context, params = Context(task(), 3), gradient_params(**more)
    weights = run_kind("init", {}, {"model": {}}, context)[0]["weights"]
    outputs, metrics = run_kind("gradient", {"weights": weights}, params, context)
    layout = context.model({}).layout
    gradient, announced = LocalGradient(len(layout.pieces)), []
    found = stream_gradient(msgspec.convert(params, GradientParams), weights, context, gradient, announced.append)
    mean = average(layout, weights, {0: gradient}, [1.0], [1.0], Group(CPU))
    assert same_bits(mean.gradient, outputs["gradient"]["parameters"])
    assert mean.unused == set(outputs["gradient"]["unused"].tolist())
    assert all(same_bits(buffer, outputs["gradient"][name]) for name, buffer in mean.buffers.items())
    assert found == pytest.approx(metrics)
    assert [early["loss"] for early in announced] == ([] if "precision" in more else [metrics["loss"]])


class TwiceCheckpointed(Digits):
    """Reentrant checkpoints accumulate the gradient of a shared layer once each."""

    def loss(self, model, batch):
        run = partial(checkpoint, model, batch[0].requires_grad_(), use_reentrant=True)
        return nn.functional.cross_entropy(run() + run(), batch[1])


def test_a_gradient_that_changes_after_it_was_published_is_not_used():
    context = Context(TwiceCheckpointed(), 3)
    weights = run_kind("init", {}, {"model": {}}, context)[0]["weights"]
    with pytest.raises(OverlapUnsafe):
        stream_gradient(
            msgspec.convert(gradient_params(), GradientParams), weights, context, LocalGradient(4), lambda _: None
        )


@pytest.mark.parametrize("optimizer", [{"name": "adamw", "lr": 0.01}, {"name": "sgd", "lr": 0.1, "momentum": 0.9}])
def test_replicas_step_as_the_aggregator_does_and_their_statistics_add_up(optimizer):
    context = Context(MixedDigits(), 3)
    inputs = dict(run_kind("init", {}, {"model": {}, "optimizer": optimizer}, context)[0])
    replicas, layout = [Replica.load(inputs, CPU) for _ in range(3)], context.model({}).layout
    params = {"gradients": [0], "samples": [30], "optimizer": optimizer, "clip_norm": 0.1, "model": {}}
    params |= {"keep_mean": True, "ema": 0.5}
    for block in range(3):
        value = run_kind("gradient", inputs, gradient_params(block=block), context)[0]["gradient"]
        outputs, expected = run_kind("aggregate", {**inputs, "gradient.0": value}, params, context)
        inputs = {**outputs, "previous_weights": inputs["weights"], "previous_mean": outputs["mean"]}
        parts = []
        for rank, replica in enumerate(replicas):
            mean = mean_of(layout, replica.weights, [value], [0], Group(CPU))
            request = msgspec.convert({**params, "rank": rank, "size": 3}, StepParams)
            parts.append(replica.step(mean, request, context.stepper({}, optimizer), context))
            assert all(fingerprint(part) == fingerprint(outputs[name]) for name, part in replica.parts.items())
        replicas[0] = (
            replicas[0] if block < 2 else Replica.load({f"shard.{n}": replica.shard(n, 5) for n in range(5)}, CPU)
        )
    assert fingerprint(replicas[0].tensors()) == fingerprint(replicas[1].tensors())
    for name in ("change_norm2", "step_norm2", "step_dot_gradient"):
        assert sum(part[name] for part in parts) == pytest.approx(expected[name], rel=1e-4)
    rate = sum(part["effective_learning_rate"] * part["slice_norm2"] for part in parts) / expected["norm2"]
    assert rate == pytest.approx(expected["effective_learning_rate"], rel=1e-4)


@pytest.mark.parametrize("element", [0, 1, 1000, sum(SIZES) - 1])
@pytest.mark.parametrize("bit", [0, 22, 30])
def test_one_flipped_bit_changes_the_checksum(element, bit):
    _, weights = make_layout()
    replica = Replica({"weights": draw_gradients(weights, 1)[0]})
    before = replica.checksum()
    replica.weights["parameters"].view(torch.int32)[element] ^= 1 << bit
    assert replica.checksum() != before


@pytest.mark.parametrize("size", [2, 6])
def test_forming_a_group_takes_a_fixed_number_of_messages_per_member(size):
    mailboxes, delivered = [Mailbox() for _ in range(size)], []

    def send(recipients, key, value):
        delivered.extend(mailbox.deliver(key, value) for mailbox in recipients)

    def member(rank):
        store = GatheredStore(mailboxes[rank], 1, partial(send, mailboxes), partial(send, mailboxes[:1]), rank, size)
        assert find_unreachable(store, rank, size, "127.0.0.1") == []
        (group := Group(CPU)).connect(store, rank, size, "127.0.0.1")
        return group, group.start_sum(torch.ones(1))().item()

    with ThreadPoolExecutor(size) as threads:
        assert [total for _, total in list(threads.map(member, range(size)))] == [size] * size
    assert len(delivered) <= 8 * size
