"""A script's sums between threads that are connected by real gloo groups. The oracle is the mean in float64."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
import torch

from ripieno.trainers.gradient_exchange import float_buckets
from ripieno.trainers.gradient_exchange.backward_overlap import LocalGradient
from ripieno.trainers.gradient_exchange.float_averaging import FloatAveraging
from ripieno.trainers.gradient_exchange.float_buckets import GradientForm, count_bytes
from ripieno.trainers.gradient_exchange.process_group import Group

DTYPES = (torch.float32, torch.bfloat16, torch.bfloat16, torch.float64, torch.float32, torch.float16, torch.float32)
FORMS = [GradientForm(*form) for form in zip((3, 4001, 7, 500, 0, 33, 3000), DTYPES, strict=True)]
ALL = range(len(FORMS))
SHARES = (0.3, 0.7)


class CountingGroup(Group):
    """Records the bytes of each all-reduce."""

    def start_sum(self, tensor):
        self.sent.append(tensor.nbytes)
        return super().start_sum(tensor)


@pytest.fixture
def members(monkeypatch):
    """Three members, of which the last is never counted."""
    monkeypatch.setattr(float_buckets, "SMALLEST_BYTES", 2000)
    store = torch.distributed.HashStore()
    groups = [CountingGroup(torch.device("cpu")) for _ in range(3)]
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(lambda rank: groups[rank].connect(store, rank, 3, "127.0.0.1"), range(3)))
    allocate = partial(torch.full, fill_value=255, dtype=torch.uint8)  # NaN in every dtype
    yield [(group, FloatAveraging(FORMS, group, lambda size: allocate((size,)))) for group in groups]
    for group in groups:
        group.close()


def draw(rank, number):
    size, dtype = FORMS[number]
    return torch.randn(size, generator=torch.Generator().manual_seed(10 * rank + number)).to(dtype)


def take_step(members, used, buffers=({}, {}, {})):
    """`used` has each counted member's parameters in the order of its backward pass; `buffers` starts with the old."""

    def run(rank):
        group, averaging = members[rank]
        group.sent = []
        own = LocalGradient(len(FORMS)) if rank < 2 else None
        if own:
            for number in used[rank]:
                own.publish(number, draw(rank, number))
            own.finish([], buffers[rank + 1])
        return averaging.average(own, SHARES[rank % 2], rank, 2, buffers[0], is_streamed=True)

    with ThreadPoolExecutor(3) as pool:
        results = list(pool.map(run, range(3)))
    means = [mean.split() for mean, _ in results]
    assert means[0].keys() == {*used[0], *used[1]}
    for number, mean in means[0].items():
        expected = sum(SHARES[rank] * draw(rank, number).double() for rank in range(2) if number in used[rank])
        assert mean.dtype == DTYPES[number]
        torch.testing.assert_close(mean.double(), expected, rtol=0, atol=4 * torch.finfo(mean.dtype).eps)
    for other, (_, changed) in zip(means, results, strict=True):
        torch.testing.assert_close((other, changed), (means[0], results[0][1]), rtol=0, atol=0)
    return results[0]


def test_each_gradient_is_sent_once_in_its_dtype(members):
    mean, _ = take_step(members, [ALL, ALL])
    sent = members[0][0].sent
    assert len(sent) == len(mean.buckets)
    assert 0 < sum(sent) - count_bytes(FORMS) <= 8 * len(FORMS)


def test_the_mean_is_right_whichever_parameters_each_member_uses(members):
    generator = torch.Generator().manual_seed(0)
    for count in (3, 0, 7, 1, 1, 4, 2, 5, 0, 0, 3, 6, 2, 2):
        take_step(members, [torch.randperm(len(FORMS), generator=generator)[:count].tolist() for _ in range(2)])


def test_buckets_follow_the_backward_pass_and_leave_out_a_model_that_takes_no_turn(members):
    turns = [3, 6], [1]
    for used in turns * 2:
        take_step(members, [used, used])
    for used in turns:
        mean, _ = take_step(members, [used, used])
        assert [number for bucket in mean.buckets for number in bucket.parameters] == used


def test_a_buffer_is_sent_once_and_keeps_the_values_that_are_equal_on_all_members(members):
    def make(value):
        return {"buffer.mean": torch.tensor([0.1, -torch.inf, value]), "buffer.count": torch.tensor(int(value))}

    for _ in range(2):
        _, changed = take_step(members, [ALL, ALL], [make(0.0), make(1.0), make(2.0)])
        torch.testing.assert_close(changed, make(1.5), rtol=0, atol=0)
    assert 3 * 8 in members[0][0].sent
