"""A rank's measured time is its own, wherever its last pass waits for the others."""

import pytest
import torch
from torch import nn

from ripieno.orchestrator.scripts.balancing import step_clock


@pytest.mark.parametrize("waits_in", ["a middle layer", "the end of backward"])
@pytest.mark.parametrize("passes", [2, 5])
def test_waiting_for_other_ranks_is_not_computation(monkeypatch, waits_in, passes):
    now_s = [0.0]
    monkeypatch.setattr(step_clock, "perf_counter", lambda: now_s[0])

    def spend(seconds):
        now_s[0] += seconds

    layers = nn.ModuleList(nn.Linear(1, 1, bias=False) for _ in range(3))

    def run_pass(size, wait_s):
        hidden = torch.ones(1)
        for number, layer in enumerate(layers):
            hidden = layer(hidden)
            spend(size)
            backward_s = 2 * size + wait_s * (number == 1 and waits_in == "a middle layer")
            hidden.register_hook(lambda _, seconds=backward_s: spend(seconds))
        hidden.sum().backward()
        spend(wait_s * (waits_in == "the end of backward"))

    clock = step_clock.StepClock(torch.device("cpu"))
    sizes = range(1, passes + 1)
    with clock.watch_gradients(list(layers.parameters()), lambda: None):
        clock.begin_step(0)
        for size in sizes:
            with clock.time_pass():
                run_pass(size, wait_s=100 * (size == passes))
    clock.end_step()
    (timing,) = clock.take_timings()
    assert timing.compute_s == pytest.approx(9 * sum(sizes))


def test_the_wait_in_ddps_final_callback_is_the_all_reduces_tail(monkeypatch):
    times_s = [0.0]
    monkeypatch.setattr(step_clock, "perf_counter", lambda: sum(times_s))
    layer = nn.Linear(1, 1, bias=False)
    queue = torch.autograd.Variable._execution_engine.queue_callback
    clock = step_clock.StepClock(torch.device("cpu"), times_all_reduce=True)
    with clock.watch_gradients([layer.weight], lambda: None), clock.time_pass():
        layer.weight.register_post_accumulate_grad_hook(lambda _: queue(lambda: times_s.append(5)))
        times_s.append(1)
        layer(torch.ones(1)).backward()
        times_s.append(100)  # the optimizer's step
    clock.end_step()
    assert clock.take_timings()[0].tail_s == pytest.approx(5)
