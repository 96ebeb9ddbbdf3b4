"""Scripts whose loader or sampler is a library's own. One launch runs many cases."""

import gc
import io
import random
from contextlib import redirect_stderr

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, SubsetRandomSampler

from ripieno.distributed import BackupWorkers, balance, init_process_group
from tests.support.own_loops import get_rank
from tests.support.own_loops.balanced import gather_weights

ROWS = [{"x": row} for row in torch.randn(28, 2, generator=torch.Generator().manual_seed(0))]
ACCUMULATE = 2
EPOCHS = 2


class Doubling(DataLoader):
    def __iter__(self):
        return ({"x": 2 * batch["x"]} for batch in super().__iter__())


class Stream(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


class Reshuffling(DistributedSampler):
    def __init__(self, *args):
        super().__init__(*args)
        self.order = random.Random(0)

    def __iter__(self):
        return iter(self.order.sample(range(len(ROWS)), len(ROWS))[self.rank :: self.num_replicas])


class Net(nn.Linear):
    def __init__(self):
        torch.manual_seed(0)
        super().__init__(2, 2)

    def forward(self, x):
        return {"loss": (super().forward(x) - 1).square().mean()}


def make_loader(kind, rank, ranks=2):
    uneven = ROWS[:6] if rank else ROWS[6:]
    match kind:
        case "subclass":
            return Doubling(ROWS, 2, sampler=DistributedSampler(ROWS, ranks, rank))
        case "stream":
            return DataLoader(Stream(ROWS[rank::ranks]), 2)
        case "uneven stream":
            return DataLoader(Stream(uneven), 2)
        case "shards":
            return DataLoader(uneven, 2)
        case "generator":
            return DataLoader(ROWS, 2, sampler=SubsetRandomSampler(range(24), torch.Generator().manual_seed(0)))
        case "reshuffling":
            return DataLoader(ROWS, 2, sampler=Reshuffling(ROWS, ranks, rank))


def train_alone(kind):
    """Return the weights and losses of `train_own`, from both ranks' batches in one process."""
    net = Net()
    optimizer = torch.optim.SGD(net.parameters(), 0.1)
    loaders = [make_loader(kind, rank) for rank in range(2)]
    losses = []
    for epoch in range(EPOCHS):
        shards = [list(iter(loader)) for loader in loaders]
        for first in range(0 if epoch else ACCUMULATE, len(shards[0]), ACCUMULATE):
            batches = [batch for shard in shards for batch in shard[first : first + ACCUMULATE]]
            loss = sum(net(**batch)["loss"] for batch in batches) / len(batches)
            loss.backward()
            losses.append(loss.item())
            optimizer.step()
            optimizer.zero_grad()
    return {"weights": gather_weights(net, "ddp"), "losses": losses}


def train_own(net, kind, form):
    if form == "fsdp":
        from torch.distributed.fsdp import fully_shard

        fully_shard(net, mesh=dist.init_device_mesh("cpu", (2,)))
    optimizer = torch.optim.SGD(net.parameters(), 0.1)
    model = nn.parallel.DistributedDataParallel(net) if form == "ddp" else net
    if form == "backup":
        model = BackupWorkers(net, optimizer)
    loader = make_loader(kind, get_rank())
    losses = []
    for epoch in range(EPOCHS):
        for step in balance(loader, model, accumulate=ACCUMULATE, rebatch=True, start_step=int(epoch == 0)):
            for batch in step:
                loss = model(**batch)["loss"]
                step.log(loss=loss)
                (loss * step.weight).backward()
            losses.append(step.metrics["loss"])
            optimizer.step()
            optimizer.zero_grad()
    return losses


def train_trainer(net, kind, form):
    import transformers

    from ripieno.huggingface import BalancedTrainer

    class Library(transformers.Trainer):
        def get_train_dataloader(self):
            return super().get_train_dataloader() if kind == "stream" else make_loader(kind, get_rank())

    class Balanced(BalancedTrainer, Library):
        pass

    args = transformers.TrainingArguments(
        "out", use_cpu=True, max_steps=7, gradient_accumulation_steps=ACCUMULATE, per_device_train_batch_size=2,
        optim="sgd", learning_rate=0.1, logging_steps=1, save_strategy="no", disable_tqdm=True, report_to=[],
    )  # fmt: skip
    options = {} if form == "plain" else {"rebatch": True, "backup": form == "backup"}
    trainer = (Balanced if options else Library)(net, args, train_dataset=Stream(ROWS), **options)
    trainer.train()
    return [float(entry["loss"]) for entry in trainer.state.log_history if "loss" in entry]


def train_accelerate(net, kind, form):
    from accelerate import Accelerator

    from ripieno.accelerate import BalancedAccelerator

    options = {} if form == "plain" else {"backup": form == "backup"}
    create = BalancedAccelerator if options else Accelerator
    accelerator = create(cpu=True, gradient_accumulation_steps=ACCUMULATE, **options)
    model, optimizer = accelerator.prepare(net, torch.optim.SGD(net.parameters(), 0.1))
    loader = make_loader(kind, get_rank()) if kind == "subclass" else accelerator.prepare(make_loader(kind, 0, 1))
    batches = accelerator.balance(loader, model) if options else loader
    losses = []
    own = []
    for batch in (batch for _ in range(EPOCHS) for batch in batches):
        with accelerator.accumulate(model):
            loss = model(**batch)["loss"]
            own.append(loss.item())
            if options:
                batches.log(loss=loss)
            accelerator.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
        if accelerator.sync_gradients:
            losses.append(batches.metrics["loss"] if options else accelerator.gather(torch.tensor(own)).mean().item())
            own = []
    return losses


def train_lightning(net, kind, form):
    import lightning

    from ripieno.lightning import BalancedStrategy

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            loss = self.net(**batch)["loss"]
            self.log("loss", loss, on_step=False, on_epoch=True, sync_dist=True)
            return loss

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    module = Module()
    module.net = net
    trainer = lightning.Trainer(
        accelerator="cpu", devices=2, max_epochs=EPOCHS, accumulate_grad_batches=ACCUMULATE, logger=False,
        strategy="ddp" if form == "plain" else BalancedStrategy(backup=form == "backup"),
        enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False,
    )  # fmt: skip
    trainer.fit(module, make_loader(kind, get_rank()))
    return [float(trainer.callback_metrics["loss"])]


def run_cases(cases):
    """Return the results of each framework, kind of loader and form."""
    if cases[0][2] == "backup":
        init_process_group()
    else:
        dist.init_process_group("gloo")
    results = {}
    for framework, kind, form in cases:
        gc.freeze()  # the libraries collect garbage in each run
        net = Net()
        with redirect_stderr(io.StringIO()) as output:
            losses = globals()[f"train_{framework}"](net, kind, form)
        trained = {"weights": gather_weights(net, form), "losses": losses}
        results[framework, kind, form] = trained, output.getvalue()
    return results
