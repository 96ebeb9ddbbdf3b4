"""Scripts for transformers, Lightning and Accelerate, with and without balancing. One launch runs many cases."""

import gc
import time
import traceback
from functools import partial

import accelerate
import lightning
import torch
import torch.distributed as dist
import transformers
from torch.utils.data import DataLoader

from ripieno.accelerate import balance
from ripieno.errors import LoopError
from ripieno.huggingface import BalancedTrainer
from ripieno.lightning import BalancedStrategy
from tests.support.own_loops import get_rank
from tests.support.own_loops.balanced import average, compute_loss, make_data, make_model, make_optimizer

SAMPLES = 53  # two ranks have 14 batches each, so the last step is shorter
COST = [1 + 30 * (index % 13 == 0) for index in range(SAMPLES)]  # made up, to force uneven plans


class Passes:
    """A forward hook that counts this rank's passes in each step, and may slow rank 1 down."""

    def __init__(self, is_slow):
        self.is_slow = is_slow
        self.counts = [0]

    def __call__(self, *_):
        if torch.is_grad_enabled():
            self.counts[-1] += 1
            time.sleep(0.04 * (self.is_slow and get_rank() == 1))

    def end_step(self, *_):
        self.counts.append(0)


def make_rows():
    """Return sequences of unequal length, with unequal numbers of labels."""
    generator = torch.Generator().manual_seed(0)
    rows = [
        torch.randint(1, 32, (30 if cost > 1 else 3 + index % 4,), generator=generator)
        for index, cost in enumerate(COST)
    ]
    return [{"input_ids": row, "labels": row.masked_fill(torch.arange(len(row)) < row[0] % 3, -100)} for row in rows]


def pad(rows):
    stack = partial(torch.nn.utils.rnn.pad_sequence, batch_first=True)
    tokens = stack([row["input_ids"] for row in rows])
    labels = stack([row["labels"] for row in rows], padding_value=-100)
    return {"input_ids": tokens, "labels": labels, "attention_mask": (tokens > 0).long()}


def train_transformers(is_balanced, is_slow=False, resume=None, per_batch=False, misuse=None, **given):
    class Custom(transformers.Trainer):
        def training_step(self, model, inputs, num_items_in_batch=None):
            passes()
            return super().training_step(model, inputs, num_items_in_batch)

    class Count(transformers.TrainerCallback):
        def on_step_end(self, *_, **__):
            passes.end_step()

    bases = (Custom, BalancedTrainer) if misuse == "order" else (BalancedTrainer, Custom)
    make_trainer = type("Balanced", bases, {}) if is_balanced else Custom
    folder = f"transformers-{is_balanced}"
    settings = {
        "per_device_train_batch_size": 2, "gradient_accumulation_steps": 4, "num_train_epochs": 2, "logging_steps": 1,
        "eval_strategy": "epoch", "save_steps": 5, "optim": "sgd", "learning_rate": 0.1, "max_grad_norm": 2.0,
        "include_num_input_tokens_seen": "non_padding", "use_cpu": True, "report_to": [], "disable_tqdm": True,
    }  # fmt: skip
    arguments = transformers.TrainingArguments(folder, **settings | given)
    torch.manual_seed(0)
    config = transformers.GPT2Config(
        vocab_size=32, n_embd=8, n_layer=1, n_head=2, resid_pdrop=0.0, embd_pdrop=0.0, attn_pdrop=0.0
    )
    model = transformers.GPT2LMHeadModel(config)
    rows = make_rows()
    options = {"cost": [1] * SAMPLES} if is_slow and is_balanced else {}
    trainer = make_trainer(model, arguments, pad, rows, rows[:5], callbacks=[Count()], **options)
    trainer.model_accepts_loss_kwargs = not per_batch
    passes = Passes(is_slow and is_balanced)
    trainer.train(resume and f"{folder}/checkpoint-{resume}")
    names = ("loss", "eval_loss", "train_loss", "grad_norm", "learning_rate", "epoch", "num_input_tokens_seen")
    logged = [float(entry[name]) for entry in trainer.state.log_history for name in names if name in entry]
    return {"weights": model.state_dict(), "logged": [*logged, trainer.state.total_flos], "passes": passes.counts}


def train_lightning(is_balanced, is_slow=False, resume=None, saves_within=False, misuse=None, **given):
    logged = []

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = make_model()
            self.automatic_optimization = misuse != "manual"
            self.total = 0.0

        def training_step(self, batch, batch_idx):
            passes()
            loss = compute_loss(self.model, batch, per_token=True)
            self.log("loss", loss, on_step=misuse == "collective", on_epoch=True, sync_dist=True)
            return loss

        def on_after_batch_transfer(self, batch, dataloader_idx):
            return batch[0] * 2, *batch[1:]

        def on_train_batch_end(self, outputs, batch, batch_idx):
            self.total += outputs["loss"]
            if saves_within and self.current_epoch == 0 and batch_idx == 5:
                self.trainer.save_checkpoint(f"{folder}/step=within.ckpt")
            if misuse == "batch hook":
                logged.append(len(batch[0]))

        def on_before_optimizer_step(self, optimizer):
            passes.end_step()

        def validation_step(self, batch):
            self.log("validation", compute_loss(self.model, batch), sync_dist=True)

        def on_train_epoch_end(self):
            logged.extend(value.item() for _, value in sorted(self.trainer.callback_metrics.items()))
            logged.extend([self.global_step, average(self.total).item()])

        def configure_optimizers(self):
            optimizer = make_optimizer(self)
            scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, self.trainer.estimated_stepping_batches)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    lightning.seed_everything(0)
    folder = f"lightning-{is_balanced}"
    saving = lightning.pytorch.callbacks.ModelCheckpoint(
        folder, "{step}", save_top_k=-1, every_n_train_steps=1, enable_version_counter=False
    )
    settings = {"max_epochs": 2, "accumulate_grad_batches": 4, "gradient_clip_val": 2.0, "enable_model_summary": False}
    trainer = lightning.Trainer(
        accelerator="cpu", devices=dist.get_world_size(), callbacks=[saving], logger=False,
        strategy=BalancedStrategy(cost=None if is_slow else COST) if is_balanced else "ddp", **settings | given,
    )  # fmt: skip
    module = Module()
    passes = Passes(is_slow and is_balanced)
    data = make_data(SAMPLES)
    loader = DataLoader(data, 2, shuffle=True)
    loaders = [loader, loader] if misuse == "two loaders" else loader
    trainer.fit(module, loaders, DataLoader(make_data(6), 2), ckpt_path=resume and f"{folder}/step={resume}.ckpt")
    return {"weights": module.state_dict(), "logged": logged, "passes": passes.counts}


def train_accelerate(
    is_balanced, is_slow=False, skip=0, epochs=2, max_steps=None, misuse=None, loading=None, cost=COST, **given
):
    accelerate.state.AcceleratorState._reset_state()
    accelerate.utils.set_seed(0)
    config = accelerate.DataLoaderConfiguration(**loading or {})
    accelerator = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=4, dataloader_config=config, **given)
    model = make_model()
    optimizer = make_optimizer(model)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, 60)
    loader = DataLoader(make_data(SAMPLES), 2, shuffle=True)
    wrapped, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
    passes = Passes(is_slow and is_balanced)
    logged = []
    total = 0.0
    for epoch in range(epochs):
        batches = accelerator.skip_first_batches(loader, skip) if skip and not epoch else loader
        if is_balanced:
            batches = balance(batches, model if misuse == "unwrapped" else wrapped, accelerator, cost=cost)
        for batch in batches:
            with torch.enable_grad() if misuse == "no accumulate" else accelerator.accumulate(wrapped):
                passes()
                loss = compute_loss(wrapped, batch, per_token=True)
                accelerator.backward(loss)
                total += loss.detach()
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(wrapped.parameters(), 2.0)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients or misuse == "collective":
                if misuse != "no accumulate":
                    logged += [accelerator.reduce(total, "mean").item(), *scheduler.get_last_lr()]
                passes.end_step()
                if len(passes.counts) - 1 == max_steps:
                    break
    return {"weights": model.state_dict(), "logged": logged, "passes": passes.counts}


def run_cases(cases):
    """Return each case's results with and without balancing, or its error."""
    dist.init_process_group("gloo")
    gc.freeze()  # the libraries collect garbage in each run
    results = {}
    for name, (library, is_refused, options) in cases.items():
        train = partial(globals()[f"train_{library}"], **options)
        try:
            results[name] = {"balanced": train(True), "plain": None if is_refused else train(False)}
        except LoopError as error:
            results[name] = "".join(traceback.format_exception_only(error))
        dist.barrier()
    return results
