"""Ray Train on pretended GPUs: `train_gpus.py WORKERS [FILE]`. With FILE, it waits in epoch 2 until that exists."""

import os
import sys
import tempfile
import time
from pathlib import Path

import ray.train
import torch
from gpu_use import note_gpus
from ray.train.torch import TorchConfig, TorchTrainer

WORKERS, GATE = int(sys.argv[1]), sys.argv[2:]


def loop():
    rank = ray.train.get_context().get_world_rank()
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)
    first = 0
    if checkpoint := ray.train.get_checkpoint():
        first, weights = torch.load(Path(checkpoint.to_directory(), "state.pt"))
        model.load_state_dict(weights)
    trained = torch.nn.parallel.DistributedDataParallel(model)
    for epoch in range(first, 4):
        if not rank:
            os.write(1, f"epoch {epoch} begins\n".encode())  # Ray Train may show a print twice
        while epoch == 2 and GATE and not Path(GATE[0]).exists():
            time.sleep(0.2)
        with note_gpus():
            inputs = torch.randn(8, 4, generator=torch.Generator().manual_seed(10 * epoch + rank))
            model.zero_grad()
            (trained(inputs) - inputs.sum(1, keepdim=True)).pow(2).mean().backward()
            torch.optim.SGD(model.parameters(), lr=0.1).step()
        with tempfile.TemporaryDirectory() as folder:
            torch.save((epoch + 1, model.state_dict()), Path(folder, "state.pt"))
            checkpoint = None if rank else ray.train.Checkpoint.from_directory(folder)
            ray.train.report({"weights": model.weight.tolist()}, checkpoint=checkpoint)
        ray.train.get_all_reported_checkpoints()  # waits until the checkpoint is recorded


trainer = TorchTrainer(
    loop,
    torch_config=TorchConfig(backend="gloo"),
    scaling_config=ray.train.ScalingConfig(num_workers=WORKERS, use_gpu=True),
    run_config=ray.train.RunConfig("fit", os.environ.get("RIPIENO_CHECKPOINT_URI") or tempfile.mkdtemp()),
)
print("result:", trainer.fit().metrics["weights"])
