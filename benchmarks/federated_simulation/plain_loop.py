"""The upper bound: one plain PyTorch loop per core, each training its share of the clients, without communication."""

from __future__ import annotations

from collections.abc import Callable
from multiprocessing import get_context

import model_and_data
import torch
from torch.nn.functional import cross_entropy


def main(process: int) -> None:
    torch.set_num_threads(1)
    torch.manual_seed(process)
    images, labels = model_and_data.data()
    model = model_and_data.model(model_and_data.model_name())
    first = [parameter.detach().clone() for parameter in model.parameters()]
    for number in range(1, model_and_data.rounds() + 1):
        for client in sample_clients(process):
            with torch.no_grad():
                for parameter, weights in zip(model.parameters(), first, strict=True):
                    parameter.copy_(weights)
            optimizer = torch.optim.SGD(model.parameters(), lr=model_and_data.LEARNING_RATE)
            order = client * model_and_data.SAMPLES + torch.randperm(model_and_data.SAMPLES)
            for batch in order.split(model_and_data.BATCH):
                optimizer.zero_grad()
                cross_entropy(model(images[batch]), labels[batch]).backward()
                optimizer.step()
        report_round(process, number)


def sample_clients(process: int) -> list[int]:
    sampled = torch.randperm(model_and_data.CLIENTS)[: model_and_data.clients_per_round()]
    return sampled[process :: model_and_data.cores()].tolist()


def report_round(process: int, number: int) -> None:
    if process == 0:
        print(f'{{"round": {number}}}', flush=True)


def run_on_each_core(loop: Callable[[int], None]) -> None:
    spawn = get_context("spawn")
    others = [spawn.Process(target=loop, args=(process,)) for process in range(1, model_and_data.cores())]
    for other in others:
        other.start()
    loop(0)
    for other in others:
        other.join()


if __name__ == "__main__":
    run_on_each_core(main)
