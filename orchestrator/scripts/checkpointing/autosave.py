"""The automatic checkpoints of one training on one rank.

A loop calls `begin_epoch` before its sampler draws an order, and `reach_step` before each step. At that point, all that
the script does after the previous step is complete, so it is where the ranks save, stop and resume.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

import msgspec
import torch
import torch.distributed as dist
from torch import nn

from ripieno._shared.ballots import Wish
from ripieno.orchestrator.errors import LoopError
from ripieno.orchestrator.scripts.checkpoint_interfaces import Peers, TrainingState
from ripieno.orchestrator.scripts.checkpointing.checkpoint_folder import CheckpointFolder, Manifest
from ripieno.orchestrator.scripts.checkpointing.checkpoint_writer import CheckpointWriter, SaveFailed
from ripieno.orchestrator.scripts.checkpointing.rank_record import (
    EpochStart,
    RankRecord,
    get_checkpoint_dir,
    write_record,
)
from ripieno.orchestrator.scripts.checkpointing.resumption import Resumption
from ripieno.orchestrator.scripts.checkpointing.sample_description import describe_samples
from ripieno.orchestrator.scripts.checkpointing.training_description import (
    describe_training,
    estimate_size_bytes,
    list_trainable,
    sum_weights,
)
from ripieno.orchestrator.scripts.introspection import loop_position
from ripieno.orchestrator.scripts.introspection.script_variables import ScriptVariables
from ripieno.orchestrator.scripts.launch.autosave_channel import AUTOSAVE, AutosaveSettings, RankChannel
from ripieno.orchestrator.scripts.loading import data_order
from ripieno.orchestrator.scripts.ranks.script_group import ScriptGroup

FIRST_CHECK_S = 3.0
POLL_S = 0.05
OWN_CHECKPOINT = "the script loads a checkpoint of its own"
SECOND_TRAINING = "the command trains more than once"
UNREACHABLE = "a node cannot reach the run's folder. Point `state` or `storage` to a place that all nodes share"

_latest: WeakValueDictionary[int, Autosave] = WeakValueDictionary()  # by process ID


def open_autosave(state: TrainingState, device: torch.device) -> Autosave | None:
    """Return the checkpoints of the training that is being set up, or None outside a command. The caller keeps them."""
    if AUTOSAVE not in os.environ:
        return None
    earlier = _latest.get(os.getpid())
    if earlier is not None:
        earlier.close()
    autosave = Autosave(msgspec.json.decode(os.environ[AUTOSAVE], type=AutosaveSettings), state, device)
    _latest[os.getpid()] = autosave
    return autosave


def find_autosave(model: nn.Module | None = None) -> Autosave | None:
    """Return the open checkpoints, if they contain this model."""
    autosave = _latest.get(os.getpid())
    if autosave is None or model is None:
        return autosave
    saved = set(map(id, autosave.state.list_modules()))
    return autosave if any(id(part) in saved for part in model.modules()) else None


class Autosave:
    """The script's thread owns all fields.

    Attributes:
        loaders: Further loaders whose counters are saved.
        resumption: None unless the script is on its way to a checkpoint's step.
        has_stepped: This process has finished a step.
    """

    def __init__(self, settings: AutosaveSettings, state: TrainingState, device: torch.device) -> None:
        self.state = state
        self.loaders: list[Any] = []
        self._epoch: int | None = None  # of `follow_epochs`
        self.resumption: Resumption | None = None
        self.has_stepped = False
        self._settings = settings
        self._device = device
        self._rank = dist.get_rank() if dist.is_initialized() else 0
        self._world_size = dist.get_world_size() if dist.is_initialized() else 1
        self._has_joined = isinstance(world := dist.group.WORLD, ScriptGroup) and world.member.state.is_joining
        self._channel = RankChannel(settings, self._rank)
        self._folder = CheckpointFolder(Path(settings.folder))
        self._identity = describe_training(state)
        self._outer_loops = {loop.key for loop in loop_position.list_running_loops()}
        self._is_lead = self._rank == 0
        self._said: set[str] = set()
        self._variables: ScriptVariables | None = None  # from the first step on
        self._step = -1
        self._earlier_steps = 0
        self._has_compared = False
        self._has_stopped = False
        self._check_at_s = inf
        self._obstacle = self._find_lasting_obstacle()
        latest = None if self._obstacle else self._folder.find_latest()
        self._writer = CheckpointWriter(
            settings, self._channel, estimate_size_bytes(state), latest.path.name if latest else ""
        )
        if latest is not None and not self._has_joined:
            self.resumption = Resumption(latest, self._rank, self._world_size, device, self._may_jump)

    # -- before the loop --------------------------------------------------------------------------------------------

    def give_up(self, reason: str) -> None:
        """Neither resume nor save. It has no effect once the script has begun to resume."""
        if self.resumption is None or not self.resumption.has_begun:
            self._obstacle = self._obstacle or reason
            self._drop_resumption(reason)

    def abandon(self, reason: str) -> None:
        """Give up on a loop that reports no steps, so that a stop does not wait for one."""
        if self.resumption is not None and self.resumption.has_begun:
            self._restart(reason)
        self._say(f"a stop saves nothing, because {reason}")
        self.close()

    def start_after(self, step: int) -> None:
        """Count on from the script's own checkpoint, in place of an older automatic one."""
        self._drop_resumption()
        self._earlier_steps = step

    def begin_resumption(self) -> Resumption | None:
        """Load the checkpoint, unless the script has loaded its own."""
        self._review_state()
        if self.resumption is not None and not self.resumption.has_begun:
            self.resumption.begin(self.state)
        return self.resumption

    def follow_epochs(self, epochs: range) -> Iterator[int]:
        """Yield the epochs that are left for `BackupWorkers.epochs`."""
        resumption = self.resumption
        key = "".join(loop.key for loop in self._list_loops()[-1:])
        if resumption is not None and resumption.record.epoch is not None and self._may_jump(key, epochs.start):
            resumption.jumps.pending.pop(key, None)
            epochs = range(resumption.record.epoch, epochs.stop, epochs.step)
        for epoch in epochs:
            self._epoch = epoch
            yield epoch
        self.close()

    def close(self) -> None:
        """End the training. Its checkpoints stay until the run is done."""
        self._drop_resumption()
        if _latest.get(os.getpid()) is self:
            del _latest[os.getpid()]
        if self._variables is not None and self._channel.status.is_training:
            self._channel.status.is_training = False
            self._channel.status.save_s = None
            self._channel.send_status()

    # -- the loop ---------------------------------------------------------------------------------------------------

    def begin_epoch(self, peers: Peers, loader: Any, skipped: int, accumulate: int = 1) -> int:
        """Note the start of a pass over the training loader. Raises LoopError.

        Args:
            skipped: The batches that the script or its framework leaves out.

        Returns:
            The batches to leave out.
        """
        self._peers = peers
        loaders = [loader, *self.loaders]
        if not self._has_compared and not self._has_joined:
            self._has_compared = True
            self._review_state()
            if skipped and not self.state.is_framework:
                self.give_up(OWN_CHECKPOINT)
            if self._earlier_steps:
                self._step = self._earlier_steps - 1
                peers.restore(None, self._earlier_steps)
            self._require_same_checkpoint()
        if self.is_resuming:
            assert self.resumption is not None
            self._variables = None  # in case the script has looked at a batch
            resumed = self.resumption.begin_epoch(self.state, peers, loaders, accumulate)
            skipped = skipped if skipped and self.state.is_framework else resumed
        self._epoch_start = EpochStart(
            generators=data_order.read_global_generators(self._device),
            samplers=data_order.read_samplers(loaders),
            length=data_order.count_batches(loader),
            samples=describe_samples(loader),
        )
        return skipped

    @property
    def is_resuming(self) -> bool:
        """True in the loop that has saved, until its first step. Elsewhere, a script may only look at a batch."""
        if self.resumption is None:
            return False
        return list(self.resumption.record.loops) == [loop.key for loop in self._list_loops()]

    def read_wish(self) -> Wish:
        if self._channel.is_stop_requested and not self._has_stopped:
            return Wish.STOP
        if self._writer.is_due and not self._obstacle:
            return Wish.SAVE
        return Wish.CHECK if time.monotonic() >= self._check_at_s else Wish.NOTHING

    def reach_step(self, batches: int, get_order: Callable[[], Any]) -> None:
        """Resume, save or stop before a step. All ranks call it. Raises LoopError.

        Args:
            batches: Those of this rank's loader that the epoch has used.
            get_order: Returns indices or samples that a resumed epoch must have at this point too.
        """
        step = self._peers.count_steps(self._step + 1)
        self.has_stepped |= self._variables is not None and step > self._step
        self._step = step
        if self.is_resuming and not self.has_stepped:
            self._finish_resumption(get_order)
        elif not self.has_stepped:
            self._begin_training()
        else:
            self._note_step()
        wish = self._peers.agree(self.read_wish())
        if wish and not self._is_before_enumeration(batches):
            self._carry_out(wish, batches, get_order)
        self._step_began_s = time.monotonic()

    def cancel_step(self) -> None:
        """Note that the loader had no batch for the latest step."""
        self._step = self._peers.count_steps(self._step - 1)

    # -- resuming ---------------------------------------------------------------------------------------------------

    def _find_lasting_obstacle(self) -> str:
        if not self._settings.folder:
            return UNREACHABLE
        if not self._has_joined and (
            self._channel.has_rival or self._world_size < int(os.environ.get("WORLD_SIZE", 1))
        ):
            self._folder.refuse(SECOND_TRAINING)
        if self._channel.has_trained and not self._has_joined:
            return SECOND_TRAINING
        return self._folder.read_refusal()

    def _review_state(self) -> None:
        """Drop a checkpoint that is not this training's. The script has registered all its objects by now."""
        resumption = self.resumption
        if self._has_joined or (resumption is not None and resumption.has_begun):
            return
        if self.state.is_loaded_by_script():
            self.give_up(OWN_CHECKPOINT)
        self._identity["the optimizer's settings"] = self.state.list_settings()
        for name, value in () if resumption is None else resumption.record.identity.items():
            if self._identity.get(name, value) != value:
                self._drop_resumption(f"{name} changed")

    def _may_jump(self, key: str, first: int | None) -> bool:
        earlier = {} if self.resumption is None else self.resumption.record.first_loops
        if first is not None and earlier.get(key, first) != first:
            self.give_up(OWN_CHECKPOINT)
        return self.begin_resumption() is not None

    def _drop_resumption(self, reason: str = "") -> None:
        if self.resumption is not None:
            if reason:
                step = self.resumption.checkpoint.manifest.step
                self._say(f"the checkpoint of step {step:,} is not used, because {reason}")
            self.resumption.jumps.finish()
        self.resumption = None

    def _require_same_checkpoint(self) -> None:
        names = self._peers.gather("none" if self.resumption is None else self.resumption.checkpoint.path.name)
        if len(set(names.values())) > 1:
            ranks = {name: rank for rank, name in reversed(names.items())}
            found = ", ".join(f"rank {rank} has {name}" for name, rank in ranks.items())
            raise LoopError(
                f"the ranks would resume from different checkpoints: {found}. Point `state` or `storage` to a place "
                "that all nodes share."
            )

    def _begin_training(self) -> None:
        loops = self._list_loops()
        self._first_loops = loop_position.describe_loops(loops)
        self._trainable = list_trainable(self.state)
        self._variables = ScriptVariables(self.state, [loop.path for loop in loops])
        self._check_at_s = time.monotonic() + FIRST_CHECK_S
        self._step_s = 0.0
        self._writer.begin_interval()
        if self._obstacle == SECOND_TRAINING:  # a restart may skip the first training, and must not get its state
            self._folder.keep_only()
        reached = 0 if self._obstacle or self._has_joined else self._folder.read_reached_step()
        if self.is_resuming or (reached and self.resumption is None):
            place = f"continues after step {self._step:,}" if self._step else "has no checkpoint to continue from"
            self._say(f"training {place}, and repeats {_format_steps(max(0, reached - self._step))}")
        self._channel.send_status()

    def _finish_resumption(self, get_order: Callable[[], Any]) -> None:
        resumption = self.resumption
        assert resumption is not None
        manifest = resumption.checkpoint.manifest
        loops = loop_position.describe_loops(self._list_loops())
        order = data_order.compute_digest(get_order())
        own = resumption.find_difference(loops, self._epoch_start, order, sum_weights(self.state))
        if difference := _find_first(self._peers.gather(own)):
            self._restart(difference)
        self._step = manifest.step
        self._channel.status.saved_at = time.time()
        self._begin_training()
        assert self._variables is not None
        resumption.finish(self._variables)
        self._first_loops |= {key: value for key, value in resumption.record.first_loops.items() if type(value) is int}
        self.resumption = None
        if resumption.is_resized:
            self._say(f"that step had {manifest.world_size} ranks, so the {self._world_size} ranks get other batches")

    def _restart(self, reason: str) -> None:
        """Have the node start the command again, which then ignores the checkpoints."""
        self._say(f"the script starts again from its beginning, because {reason}")
        self._folder.refuse(reason)
        self._channel.status.needs_restart = True
        self._channel.send_status()
        os._exit(1)  # the script must not save the mixed state

    # -- saving -----------------------------------------------------------------------------------------------------

    def _note_step(self) -> None:
        self._step_s = time.monotonic() - self._step_began_s
        self._channel.send_step(self._step)
        if self.resumption is not None:
            if self.resumption.has_begun:
                self._restart("its loops have changed")
            self._drop_resumption("the script's loops have changed")

    def _is_before_enumeration(self, batches: int) -> bool:
        """Return whether a loop's `enumerate` may not have set its variable yet. A save then waits for a step."""
        return not batches and any(loop.counts and loop.takes_steps for loop in self._list_loops())

    def _carry_out(self, wish: Wish, batches: int, get_order: Callable[[], Any]) -> None:
        assert self._variables is not None
        began_s = time.monotonic()
        self._check_at_s = inf
        variables, obstacle = ({}, "") if self._obstacle else self._variables.read_changes()
        obstacles = self._peers.gather(self._find_obstacle() or obstacle)
        self._is_lead = self._rank == min(obstacles)
        obstacle = _find_first(obstacles) or ("rank 0 is absent" if self.state.is_framework and min(obstacles) else "")
        if not obstacle and wish >= Wish.SAVE and (self.has_stepped or self._has_joined):
            try:
                if self._save(list(obstacles), partial(self._make_record, batches, get_order, variables), wish):
                    self._writer.save_s = time.monotonic() - began_s
            except SaveFailed as error:
                obstacle = f"the save of step {self._step:,} failed: {error}"
        if wish >= Wish.SAVE:
            self._writer.begin_interval()
        self._report(obstacle, wish)
        if wish is Wish.STOP and (self._channel.is_stop_requested or not self._peers.is_elastic):
            self._wait_for_sigterm()

    def _find_obstacle(self) -> str:
        if lasting := self._obstacle or self._folder.read_refusal():
            return lasting
        if list_trainable(self.state) != self._trainable:
            return "the loop has changed which parameters train"
        return loop_position.find_loop_obstacle(self._list_loops(), self._first_loops, self._epoch)

    def _make_record(
        self,
        batches: int,
        get_order: Callable[[], Any],
        variables: dict[str, Any],
        generators: dict[str, Any],
        own: Any,
    ) -> RankRecord:
        loops = self._list_loops()
        return RankRecord(
            identity=self._identity,
            first_loops={} if self._has_joined else self._first_loops,
            loops=loop_position.describe_loops(loops),
            numbers=loop_position.list_next_numbers(loops),
            epoch=self._epoch,
            epoch_start=self._epoch_start,
            batches=batches,
            order=data_order.compute_digest(get_order()),
            weights=sum_weights(self.state),
            generators=generators,
            variables=variables,
            peers=self._peers.describe(),
            own=own,
            checkpoint_dir=get_checkpoint_dir(),
        )

    def _save(self, ranks: list[int], make_record: Callable[..., RankRecord], wish: Wish) -> bool:
        def save(folder: Path) -> None:
            own = self.state.save(folder, is_lead=self._is_lead)
            write_record(folder, self._rank, make_record(generators, own))

        generators = data_order.read_global_generators(self._device)
        manifest = Manifest(self._step, self._world_size, sorted(ranks), {})
        try:
            is_saved = self._writer.write(self._peers, self._rank, manifest, save, is_last=wish is Wish.STOP)
        finally:
            data_order.write_global_generators(self._device, generators)  # a library may have drawn from them
        if is_saved:
            self._channel.status.saved_at = time.time()
        return is_saved

    def _report(self, obstacle: str, wish: Wish) -> None:
        """Tell the user and the node what a stop does."""
        stop_s = self._step_s + self._writer.save_s
        self._channel.status.save_s = None if obstacle else stop_s
        self._channel.send_status()
        if obstacle:
            self._say(f"{'this' if wish is Wish.STOP else 'a'} stop saves nothing, because {obstacle}")
        elif wish is Wish.STOP and self._step:
            self._say(f"step {self._step:,} is saved")
        elif wish is Wish.SAVE and stop_s > self._settings.grace_s:
            self._say(f"a step and a save take more than {self._settings.grace_s:g} s. Raise command.grace_s")

    def _wait_for_sigterm(self) -> None:
        """Begin no further step, and then let the signal have its usual effect."""
        received: list[int] = []
        handler = signal.getsignal(signal.SIGTERM)
        if callable(handler) and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, lambda number, _: received.append(number))
        self._peers.flush()
        with suppress(Exception):
            if (mlflow := sys.modules.get("mlflow")) and mlflow.active_run():
                mlflow.flush_async_logging()
        self._has_stopped = True
        self._channel.status.is_training = False
        self._channel.send_status()
        while not received:
            time.sleep(POLL_S)
        signal.signal(signal.SIGTERM, handler)
        signal.raise_signal(signal.SIGTERM)
        self.state.follow_sigterm()

    def _list_loops(self) -> list[loop_position.RunningLoop]:
        """Return the script's loops that have begun since the training was set up."""
        return [loop for loop in loop_position.list_running_loops() if loop.key not in self._outer_loops]

    def _say(self, line: str) -> None:
        if self._is_lead and line not in self._said:
            self._said.add(line)
            print(f"autosave: {line}", file=sys.stderr, flush=True)


def _find_first(messages: dict[int, str]) -> str:
    return next(filter(None, messages.values()), "")


def _format_steps(count: int) -> str:
    return f"{count:,} step{'s' * (count != 1)}"
