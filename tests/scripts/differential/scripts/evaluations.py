"""Scripts that evaluate after each of their epochs, while ranks are lost for good.

Three ranks start. Rank 2 is lost within the second evaluation, and rank 0 in the last epoch's training.
"""

import json
import os
import signal
import time
from pathlib import Path

import lightning
import torch
import torch.distributed as dist
import transformers
from accelerate import Accelerator
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, DistributedSampler
from torchmetrics import CatMetric, SumMetric

from ripieno.accelerate import BalancedAccelerator
from ripieno.distributed import BackupWorkers, balance, init_process_group, is_replacement
from ripieno.errors import LoopError
from ripieno.huggingface import BalancedTrainer
from ripieno.lightning import BalancedStrategy
from tests.scripts.differential.records import Record, write_record

RANKS = 3
EPOCHS = 4
BATCH_SIZE = 2
TRAINING = [
    {"number": torch.tensor([float(number)]), "labels": torch.tensor([number % 2, -100 if number % 5 > 2 else 1])}
    for number in range(24)
]
ROWS = TRAINING[:13]  # the last batches are one row and only padding


def run_rank(argument):
    framework, is_plain = json.loads(argument)
    if is_replacement():
        signal.pause()  # as if no node were free
    script = Script(is_plain)
    globals()[f"run_{framework}"](script)
    dist.barrier()
    if not is_plain:
        Path("finished").touch()
    dist.destroy_process_group()


class Script:
    def __init__(self, is_plain):
        self.is_plain = is_plain
        self.rank = int(os.environ["RANK"])
        self.evaluations = 0
        self._batches = 0

    def enter_pass(self, is_training):
        if not self.is_plain:  # as if the script had read `model.is_main`, so that no rank pauses for rank 0
            dist.group.WORLD.member.state.is_main = self.rank == 1
        self._batches += not is_training
        loses_last = self.rank == 2 and self.evaluations == 1 and self._batches == 2
        loses_first = self.rank == 0 and self.evaluations == EPOCHS - 1 and is_training
        if (loses_last or loses_first) and not self.is_plain:
            time.sleep(1.0)  # the engine learns that training has begun
            signal.raise_signal(signal.SIGKILL)

    def record(self, **figures):
        for name, value in figures.items():
            values = torch.as_tensor(value).flatten().tolist()
            write_record(0, Record("figure", name, self.evaluations, self.rank, values))
        self.evaluations += 1
        self._batches = 0


class Net(torch.nn.Linear):
    """Its logits are the rows' numbers. Its loss is a mean over tokens."""

    accepts_loss_kwargs = True

    def __init__(self, script):
        torch.manual_seed(0)
        super().__init__(1, 4)
        self.script = script

    def forward(self, number, labels, num_items_in_batch=None):
        self.script.enter_pass(torch.is_grad_enabled())
        total = cross_entropy(super().forward(number / 10).view(-1, 2, 2), labels, reduction="sum")
        return {"loss": total / (num_items_in_batch or (labels >= 0).sum()), "logits": number}


def run_own(script):
    net = Net(script)
    optimizer = torch.optim.SGD(net.parameters(), 0.0)
    rows = DataLoader(ROWS, BATCH_SIZE)

    def record(outputs):
        script.record(rows=torch.cat([part["logits"] for part in outputs]), loss=[part["loss"] for part in outputs])

    if script.is_plain:
        dist.init_process_group("gloo")
        for _ in range(EPOCHS):
            record([net(**batch) for batch in rows])
        return
    model = BackupWorkers(net, optimizer)
    loader = DataLoader(TRAINING, BATCH_SIZE, sampler=DistributedSampler(TRAINING))
    for _ in model.epochs(EPOCHS):
        for step in balance(loader, model, accumulate=2):
            for batch in step:
                model(**batch)["loss"].backward()
            optimizer.step()
            optimizer.zero_grad()
        record(model.map_batches(lambda batch: model(**batch), rows))


def run_trainer(script, kind=transformers.Trainer, arguments=transformers.TrainingArguments):
    class Observer(transformers.TrainerCallback):
        def on_evaluate(self, *args, metrics, **kwargs):
            script.record(loss=metrics["eval_loss"], rows=metrics["eval_rows"])

    options = {}
    if not script.is_plain:
        init_process_group()
        kind = type("Balanced", (BalancedTrainer, kind), {})
        options = {"backup": True}
    args = arguments(
        "out",
        use_cpu=True,
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=BATCH_SIZE,
        per_device_eval_batch_size=BATCH_SIZE,
        gradient_accumulation_steps=2,
        eval_strategy="epoch",
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    trainer = kind(
        Net(script),
        args,
        train_dataset=TRAINING,
        eval_dataset=ROWS,
        compute_metrics=lambda output: {"rows": output.predictions.tolist()},
        callbacks=[Observer()],
        **options,
    )
    trainer.train()
    for count in (1, 6, 9):
        output = trainer.predict(ROWS[:count])
        script.record(loss=output.metrics["test_loss"], rows=output.predictions, labels=output.label_ids)


def run_seq2seq(script):
    run_trainer(script, transformers.Seq2SeqTrainer, transformers.Seq2SeqTrainingArguments)


def run_accelerate(script):
    options = {"cpu": True, "gradient_accumulation_steps": 2}
    accelerator = Accelerator(**options) if script.is_plain else BalancedAccelerator(backup=True, **options)
    net = Net(script)
    model, optimizer, loader, rows = accelerator.prepare(
        net, torch.optim.SGD(net.parameters(), 0.1), DataLoader(TRAINING, BATCH_SIZE), DataLoader(ROWS, BATCH_SIZE)
    )
    for _ in range(EPOCHS) if script.is_plain else model.epochs(EPOCHS):
        model.train()
        for batch in loader if script.is_plain else accelerator.balance(loader, model):
            with accelerator.accumulate(model):
                accelerator.backward(model(**batch)["loss"])
                optimizer.step()
                optimizer.zero_grad()
        model.eval()
        figures = {"rows": [], "loss": [], "objects": [], "trimmed": []}
        for index, batch in enumerate(rows):
            with torch.no_grad():
                output = model(**batch)
            numbers = accelerator.pad_across_processes(output["logits"], dim=1)
            gathered, losses = accelerator.gather_for_metrics((numbers, output["loss"].repeat(BATCH_SIZE)))
            figures["rows"] += gathered.tolist()
            figures["loss"] += losses.tolist()
            figures["objects"] += accelerator.gather_for_metrics(numbers.tolist())
            figures["trimmed"] += accelerator.gather(numbers).tolist()
            if index == len(rows) - 1:  # as in transformers' run_glue_no_trainer.py
                del figures["trimmed"][len(ROWS) :]
        if not script.is_plain and script.evaluations:
            _require_refusal(lambda: accelerator.reduce(torch.ones(()), "sum"))
        script.record(**figures)


def _require_refusal(call):
    try:
        call()
    except LoopError:
        return
    raise AssertionError("a sum over the ranks was not refused")


class Module(lightning.LightningModule):
    def __init__(self, script):
        super().__init__()
        self.script = script
        self.net = Net(script)
        self.total = SumMetric()
        self.numbers = CatMetric()
        self.outputs = []

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

    def training_step(self, batch):
        return self.net(**batch)["loss"]

    def predict_step(self, batch):
        return batch["number"]

    def validation_step(self, batch):
        numbers = batch["number"]
        self.log("loss", self.net(**batch)["loss"], sync_dist=True, batch_size=len(numbers))
        self.log("sum", numbers.sum(), sync_dist=True, reduce_fx="sum")
        self.log("max", numbers.max(), sync_dist=True, reduce_fx="max")
        self.total.update(numbers)
        self.log("metric", self.total)
        self.numbers.update(numbers)
        self.outputs.append(numbers)

    def on_validation_epoch_end(self):
        rows = self.all_gather(torch.cat(self.outputs)).flatten().sort().values
        numbers = self.numbers.compute().flatten().sort().values
        self.script.record(rows=rows, numbers=numbers, **self.trainer.callback_metrics)
        self.outputs.clear()
        self.numbers.reset()

    test_step = validation_step
    on_test_epoch_end = on_validation_epoch_end


def run_lightning(script):
    checkpoints = lightning.pytorch.callbacks.ModelCheckpoint("out", monitor="loss")
    trainer = lightning.Trainer(
        strategy="ddp" if script.is_plain else BalancedStrategy(backup=True),
        accelerator="cpu",
        devices=RANKS,
        max_epochs=EPOCHS,
        accumulate_grad_batches=2,
        num_sanity_val_steps=0,
        callbacks=[checkpoints],
        enable_progress_bar=False,
        enable_model_summary=False,
        logger=False,
    )
    module = Module(script)
    rows = DataLoader(ROWS, BATCH_SIZE)
    trainer.fit(module, DataLoader(TRAINING, BATCH_SIZE), rows)
    trainer.validate(module, rows, verbose=False)
    trainer.test(module, rows, verbose=False)
    predicted = torch.cat(trainer.predict(module, rows))
    script.record(best=checkpoints.best_model_score, rows=torch.arange(len(ROWS)) if script.is_plain else predicted)
