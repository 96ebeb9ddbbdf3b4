"""What a run needs and takes seconds to start, begun while its spec is still being checked."""

from __future__ import annotations

import math
import signal
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from threading import Event, Thread, current_thread, main_thread
from typing import Self

from cluster.zygote import NoZygote, Zygote
from orchestrator.spec import Spec
from orchestrator.spec.stages import alone
from orchestrator.workers.hashing import HASH_SEED, hash_seed

MODULES = ("torch", "trainers.exports", "orchestrator.workers.compute", "orchestrator.values.shared")
"""What every worker imports."""

OF_GANGS = ("trainers.gangs.sharded_replica", "torch._dynamo")
"""What workers of several processes import besides. Each trainer needs torch's compiler to be there, though not what it
does: 0.8 s in each process."""

OF_TRAINERS: Mapping[str, Sequence[str]] = {
    "ddp": OF_GANGS,
    "fsdp": (*OF_GANGS, "torch.distributed.fsdp"),
    "deepspeed": (*OF_GANGS, "trainers.gangs.own_deepspeed"),
}


class HeadStart:
    """Connects to Ray and starts this host's zygote, both once, in a thread of their own; ends them with its `with`.

    address: as `RayLauncher` takes it. Where its owner does not wait for it, an unfinished one ends by itself.
    """

    def __init__(self, address: str | None) -> None:
        self.address = address
        self.zygote: Zygote | None = None  # before it was begun
        self._thread: Thread | None = None
        self._there, self._over = Event(), Event()
        self._trouble: Exception | None = None

    def begin(self, spec: Spec) -> None:
        """Returns at once. Called again, or for a run that needs no workers: does nothing."""
        if self._thread is None and not spec.of_files:
            self.zygote = suited(Zygote.of_this_process(), spec, hash_seed())
            self._thread = Thread(target=self._hold, args=(spec, self.zygote), name="head start", daemon=True)
            self._thread.start()

    def wait(self) -> None:
        """Until all is there. Raises ClusterError: Ray is not; whoever needs it may try again."""
        if self._thread is not None:
            self._there.wait()
            _hear_signals_again()
            if self._trouble is not None:
                raise self._trouble

    def _hold(self, spec: Spec, zygote: Zygote) -> None:
        with ExitStack() as stack:
            try:
                with suppress(NoZygote):  # told where one is needed
                    stack.enter_context(zygote.held())
                from cluster.launchers import connected

                stack.enter_context(connected(self.address, **_room(spec)))
            except Exception as error:
                self._trouble = error
            self._there.set()
            self._over.wait()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._over.set()
        if self._thread is not None and kind is None:
            self._thread.join()


def _hear_signals_again() -> None:
    """Ray's core, begun meanwhile, put a handler of SIGTERM before Python's, which aborts the process 3 s later."""
    if current_thread() is main_thread():
        signal.signal(signal.SIGTERM, signal.getsignal(signal.SIGTERM))


def suited(given: Zygote | None, spec: Spec, hashed_by: str) -> Zygote:
    """The given one, if workers of this run can be forked from it; else a new one, that nobody has asked yet."""
    modules = (*MODULES, *(OF_TRAINERS[spec.trainer.name] if spec.trainer else ()))
    environment = environment_for(spec, hashed_by)
    suits = given is not None and given.environment == environment and set(modules) <= set(given.modules)
    return given if given is not None and suits else Zygote.new(modules, environment)


def environment_for(spec: Spec, hashed_by: str) -> Mapping[str, str]:
    """What must be set in a worker's process before Python and torch begin."""
    environment = environment_of(spec.threads, hashed_by)
    if spec.trainer is None or spec.trainer.deepspeed is None:
        return environment
    return {**environment, "DS_ACCELERATOR": "cuda" if spec.resources.per_worker.gpu else "cpu"}  # else it tries them


def environment_of(threads: int, hashed_by: str) -> Mapping[str, str]:
    """The same of a worker that is one process."""
    return {
        HASH_SEED: hashed_by,  # so that sets and hash() are the same in all of them
        "OMP_NUM_THREADS": str(threads),  # worth 15 % on one core
    }


def _room(spec: Spec) -> Mapping[str, int]:
    """In a Ray of our own: CPU tokens for the stage that needs most, and actors for the first, one for all that can
    share it; see `cluster.launchers.on_ray.shares`."""
    from orchestrator.workers.needs import all_needs, hosts_of, worker_needs

    stages = [all_needs(stage) for stage in (spec, *(alone(spec, number + 1) for number in range(len(spec.then))))]
    section, hosts = spec.section, hosts_of(spec)
    apart = (
        section.most_workers if worker_needs(spec).gpu or hosts > 1 else section.most_workers - section.first_workers
    )
    return {
        "cpus": max(math.ceil(sum(needs.cpu for needs in stage)) for stage in stages),
        "actors": 1 + (0 if spec.served else apart * hosts),
    }
