"""The automatic checkpoints of a transformers `Trainer`: the library's own, and the counters that it leaves out."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from inspect import signature
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import DataLoader

from ripieno._shared.private_names import get_private
from ripieno.orchestrator.scripts.balancing.store_peers import connect_peers
from ripieno.orchestrator.scripts.checkpoint_interfaces import TrainingState
from ripieno.orchestrator.scripts.checkpointing.autosave import OWN_CHECKPOINT, Autosave, open_autosave
from ripieno.orchestrator.scripts.checkpointing.frozen_parameters import FrozenParameters, is_engine, unwrap_model
from ripieno.orchestrator.scripts.checkpointing.loader_replay import LoaderReplay
from ripieno.orchestrator.scripts.checkpointing.state_dict_omission import (
    keep_parameters,
    list_optional_parameters,
    omit_parameters,
)
from ripieno.orchestrator.scripts.frameworks.accelerate_checkpoints import shard_checkpoints
from ripieno.orchestrator.scripts.frameworks.attribute_replacement import replace_attribute
from ripieno.orchestrator.scripts.frameworks.trainer_replica import Progress, TrainerReplica
from ripieno.orchestrator.scripts.loading.data_order import count_batches

LAST_FILE = "trainer_state.json"
SAVE_METHODS = ("save_model", "_save")
BEST_FIELDS = ("best_global_step", "best_model_checkpoint")


class _OwnProgress(Progress):
    """The counters of this rank. transformers expects one callback of each class."""


class TrainerCheckpoints(TrainingState):
    """One call of `train` on one rank."""

    is_framework = True
    registration = "Keep it as plain values in a callback's attributes, or make it part of the model"

    def __init__(self, trainer: Any, backups: TrainerReplica | None) -> None:
        self._trainer = trainer
        self._backups = backups
        self._loading = ExitStack()  # until the library has loaded its files
        self._progress = _OwnProgress(trainer, lambda optimizer, scheduler: self._loading.close())
        self._autosave: Autosave | None = None
        self._epoch_iterator: object = None
        self.frozen = FrozenParameters(self._list_models)

    @contextmanager
    def run_training(self, requested: Any) -> Iterator[Any]:
        """Enclose the training, and yield the checkpoint to resume from, given the script's."""
        trainer = self._trainer
        autosave = open_autosave(self, trainer.args.device)
        if autosave is None:
            yield requested
            return
        self._autosave = autosave
        with closing(autosave), ExitStack() as stack, self._loading:
            trainer.add_callback(self._progress)
            stack.callback(trainer.remove_callback, self._progress)
            if requested:
                requested = self._weigh_request(requested, autosave)
            if (resumption := autosave.begin_resumption()) is not None:
                requested = str(next(resumption.checkpoint.path.glob("checkpoint-*")))
                stack.enter_context(replace_attribute(trainer.args, "ignore_data_skip", False))
                stack.enter_context(replace_attribute(trainer.args, "eval_on_start", False))
                self._loading.enter_context(shard_checkpoints(trainer.accelerator))
                self._loading.enter_context(resumption.explain_errors())
                self._loading.enter_context(self._load_frozen(resumption.checkpoint.path))
            if requested and trainer.args.device.type == "cpu":  # transformers 5.0 would fail to load to "cpu:0"
                self._loading.enter_context(replace_attribute(trainer.args, "_setup_devices", torch.device("cpu")))
            yield requested

    def follow(self, epoch_iterator: Any) -> Any:
        """Return an iterator that saves between steps, in case the library's own is used."""
        if self._autosave is None:
            return epoch_iterator
        if epoch_iterator is not self._epoch_iterator:
            self._epoch_iterator = epoch_iterator
            self._batches = self._iterate(self._autosave, epoch_iterator)
        return self._batches

    def count_loss(self, loss: Tensor) -> Tensor:
        """Return the loss that the `Trainer` is to add. After a restart, that includes those since the last log."""
        return loss if self._autosave is None else self._progress.count_loss(float(loss), float(loss))

    def list_objects(self) -> list[Any]:
        trainer = self._trainer
        scheduler = getattr(trainer.lr_scheduler, "scheduler", trainer.lr_scheduler)
        return [trainer.model, trainer.model_wrapped, trainer.optimizer, scheduler]

    def list_owners(self) -> list[Any]:
        return [self._trainer, *self._trainer.callback_handler.callbacks]

    def list_settings(self) -> list[float]:
        return [self._trainer.args.learning_rate, self._trainer.args.weight_decay]

    def is_loaded_by_script(self) -> bool:
        return False  # `run_training` has decided that

    def save(self, folder: Path, *, is_lead: bool) -> Any:
        trainer = self._trainer
        replaced = [
            (trainer.args, "output_dir", str(folder)),
            (trainer.args, "save_only_model", False),
            (trainer.args, "push_to_hub", False),
            (trainer.args, "save_on_each_node", False),
            *((trainer.state, name, None) for name in BEST_FIELDS),  # this one must not become the best
            (trainer, "_save_rng_state", bool),  # it would restore them after loading a step's batches
        ]
        inner = self._unwrap_model()
        save_model = getattr(inner, "save_pretrained", None)
        if save_model and "save_original_format" in signature(save_model).parameters:  # whose names it cannot load
            replaced.append((inner, "save_pretrained", partial(save_model, save_original_format=False)))
        models = self._list_models()
        may_omit = not trainer.model_init  # its model is built too late for `_load_frozen`
        with (
            self.frozen.save(folder, self._list_optional(), is_lead=is_lead, may_omit=may_omit) as omitted,
            omit_parameters(models, omitted),
            shard_checkpoints(trainer.accelerator),
            ExitStack() as stack,
        ):
            if omitted and is_engine(engine := models[0]):
                save_engine = partial(engine.save_checkpoint, exclude_frozen_parameters=True)
                replaced.append((engine, "save_checkpoint", save_engine))
                replaced.append((trainer, "save_model", lambda *_, **__: None))  # a copy that no resumption reads
            for owner, name, value in replaced:
                stack.enter_context(replace_attribute(owner, name, value))
            (folder / f"checkpoint-{trainer.state.global_step}").mkdir(exist_ok=True)
            get_private(trainer, "_save_checkpoint")(trainer.model_wrapped, None)
        return {
            **self._progress.state_dict(),
            "state": {name: getattr(trainer.state, name) for name in BEST_FIELDS},
            "sums": None if self._backups is None else self._backups.progress.sums,
        }

    def load(self, folder: Path, own: Any) -> None:
        """The library loads its files when `train` begins."""
        self._progress.load_state_dict(own)
        if self._backups is not None and own["sums"]:
            self._backups.progress.sums = own["sums"]

    def _list_models(self) -> list[Any]:
        trainer = self._trainer
        return [trainer.model_wrapped if is_engine(trainer.model_wrapped) else trainer.model]

    def _unwrap_model(self) -> Any:
        """Return the model whose `save_pretrained` the library calls. The script may have wrapped it."""
        model = unwrap_model(getattr(self._trainer.model, "_orig_mod", self._trainer.model))
        return getattr(model, "_orig_mod", model)

    def _list_optional(self) -> set[int]:
        """peft saves only its adapters. A model's list of ignored keys, or a subclass, may leave out any part."""
        trainer = self._trainer
        has_adapters = any(hasattr(part, "peft_config") for part in trainer.model.modules())
        is_custom = any(get_private(type(trainer), name).__module__ != "transformers.trainer" for name in SAVE_METHODS)
        if has_adapters or is_custom or getattr(self._unwrap_model(), "_keys_to_ignore_on_save", None):
            return set()
        return list_optional_parameters(self._list_models())

    @contextmanager
    def _load_frozen(self, folder: Path) -> Iterator[None]:
        """Enclose the start of `train`, which loads the weights before or after it wraps the model."""
        trainer = self._trainer
        load_weights = get_private(trainer, "_load_from_checkpoint")
        load_optimizer = get_private(trainer, "_load_optimizer_and_scheduler")

        def load_other_weights(*args: Any, **kwargs: Any) -> None:
            inner = self._unwrap_model()
            has_added_adapter = hasattr(inner, "get_adapter_state_dict") and "peft_config" in vars(inner)
            has_wrapped_adapter = inner is not trainer.model and hasattr(inner, "peft_config")
            if (has_added_adapter or has_wrapped_adapter) and not trainer.is_fsdp_enabled:
                return  # the library cannot load what it saves of these, and `frozen` has all of it
            models = self._list_models()
            omitted = self.frozen.list_omitted(folder)
            with omit_parameters(models, omitted), keep_parameters(models, omitted):
                load_weights(*args, **kwargs)

        def load_rest(*args: Any, **kwargs: Any) -> None:
            self.frozen.load(folder)
            load_optimizer(*args, **kwargs)

        left_to_engine = self.frozen.list_omitted(folder) if trainer.is_deepspeed_enabled else []
        with (
            keep_parameters([trainer.model], left_to_engine),
            replace_attribute(trainer, "_load_from_checkpoint", load_other_weights),
            replace_attribute(trainer, "_load_optimizer_and_scheduler", load_rest),
        ):
            yield

    def _weigh_request(self, requested: Any, autosave: Autosave) -> Any:
        """Return the script's checkpoint. If it asks for the latest, that is the newest whole one of either kind."""
        output = Path(self._trainer.args.output_dir)
        named = {path.name.removeprefix("checkpoint-"): path for path in output.glob("checkpoint-*")}
        folders = {int(step): path for step, path in named.items() if step.isdecimal()}
        if requested is not True and not (folders and Path(requested).resolve() == folders[max(folders)].resolve()):
            autosave.give_up(OWN_CHECKPOINT)
            return requested
        whole = [step for step, path in folders.items() if (path / LAST_FILE).exists()]
        if not whole:
            return None if folders else requested
        if autosave.resumption is None or max(whole) > autosave.resumption.checkpoint.manifest.step:
            autosave.start_after(max(whole))
        return str(folders[max(whole)])

    def _iterate(self, autosave: Autosave, epoch_iterator: Any) -> Iterator[Any]:
        loader = self._trainer.callback_handler.train_dataloader
        if not isinstance(loader, DataLoader):
            autosave.give_up(f"transformers cannot resume a {type(loader).__name__}")
        elif autosave.has_stepped and not count_batches(loader):
            autosave.give_up("transformers cannot resume a stream after its first pass")
        elif self._trainer.state.global_step and not (autosave.has_stepped or autosave.is_resuming):
            autosave.give_up(OWN_CHECKPOINT)
        peers = connect_peers(autosave, None if self._backups is None else self._backups.replica)
        accumulate = self._trainer.args.gradient_accumulation_steps
        replay = LoaderReplay(autosave, peers, loader, started=epoch_iterator)
        yield from replay.iterate_steps(lambda position: position % accumulate == 0)
