"""Loops that call a collective before `backward`, but only in every twentieth step."""

from functools import partial

import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
import torch.distributed.nn.functional as differentiable
from torch.utils.data import DataLoader, DistributedSampler

from ripieno.distributed import BackupWorkers, balance, init_process_group
from ripieno.errors import LoopError
from ripieno.orchestrator.scripts.balancing.model_state import ModelState
from tests.support.own_loops import accept_loss
from tests.support.own_loops.balanced import (
    average,
    collate_with_padding,
    compute_loss,
    gather_weights,
    make_data,
    make_model,
    wrap,
)

ACCUMULATE = 3


def log_number(forward, log):
    loss = forward()
    log(average(loss).item())
    return loss


def log_tensor(forward, log):
    loss = forward()
    log(average(loss))
    return loss


def log_in_place(forward, log):
    loss = forward()
    dist.all_reduce(loss.detach())
    log(loss.item())
    return loss


def log_objects(forward, log):
    loss = forward()
    losses = [None, None]
    dist.all_gather_object(losses, loss.item())
    log(sum(losses))
    return loss


def log_before_forward(forward, log):
    log(average(7.0).item())
    return 0.9 * forward()


def divide_by_tensor(forward, log):
    loss = forward()
    return loss / average(loss)


def divide_by_number(forward, log):
    loss = forward()
    return loss / (average(loss).item() + 1)


def divide_by_copy(forward, log):
    loss = forward()
    table = torch.ones(2)
    table[1] = average(loss)
    return loss / table.sum()


def divide_by_itself(forward, log):
    loss = log_in_place(forward, log)
    return loss / loss.detach()


def divide_by_functional(forward, log):
    loss = forward()
    return loss / functional.all_reduce(loss.detach(), "sum", dist.group.WORLD)


def divide_in_compiled_code(forward, log):
    loss = forward()
    return torch.compile(lambda loss, mean: loss / mean, backend="aot_eager")(loss, average(loss))


def reduce_in_compiled_code(forward, log):
    return torch.compile(lambda loss: loss / average(loss), backend="aot_eager")(forward())


def reduce_differentiably(forward, log):
    return differentiable.all_reduce(forward())


def train(is_balanced, body="log_number", backend="ddp", is_even=True, passes="all", device=None, length=21, **options):
    """Return the weights, the sum of the logged values, each step's samples, and the error."""
    if backend == "backup":
        inner = make_model()
        optimizer = torch.optim.SGD(inner.parameters(), 0.02)
        model = BackupWorkers(inner, optimizer, quorum="full")
    else:
        model = wrap(make_model(), backend if is_balanced else "ddp", ACCUMULATE, 1)[0]
        optimizer = torch.optim.SGD(model.parameters(), 0.02)
    data = make_data(2 * ACCUMULATE * length)
    cost = ([1, 30, 1, 30, 10, 10] if is_even else [99, 1, 1, 1, 1, 1]) * length
    collate = partial(collate_with_padding, cost)
    loader = DataLoader(data, sampler=DistributedSampler(data, shuffle=False), collate_fn=collate)
    batches = list(loader)
    steps = [batches[first : first + ACCUMULATE] for first in range(0, len(batches), ACCUMULATE)]
    if is_balanced:
        steps = balance(loader, accept_loss(model), accumulate=ACCUMULATE, cost=cost, **options)
    logged = []
    samples = []
    error = ""
    torch.set_default_device(device)
    try:
        for index, step in enumerate(steps, 1):
            samples.append([])
            for number, batch in enumerate(step, 1):
                samples[-1] += batch[2].tolist()
                forward = partial(compute_loss, model, batch)
                is_due = index % 20 == 0 and {"all": number, "first": 1, "last": len(step)}[passes] == number
                loss = globals()[body](forward, logged.append) if is_due else forward()
                (loss * (step.weight if is_balanced else 1 / ACCUMULATE)).backward()
            optimizer.step()
            optimizer.zero_grad()
    except LoopError as refusal:
        error = str(refusal)
    torch.set_default_device(None)
    assert not torch.overrides.has_torch_function([torch.ones(1)])
    return {"weights": gather_weights(model, backend), "logged": float(sum(logged)), "samples": samples, "error": error}


def ignore_times():
    """Let the made-up costs alone decide the plans."""
    ModelState.observe = lambda *_: None


def compare(trained, refused):
    ignore_times()
    dist.init_process_group("gloo")
    results = {name: (train(False, **options), train(True, **options)) for name, options in trained.items()}
    return results | {name: train(True, **options) for name, options in refused.items()}


def train_with_backups():
    ignore_times()
    init_process_group()
    return train(True, backend="backup")
