"""The check that the passes of a sharded model which meet in its collectives use the same layers.

FSDP2 and ZeRO match collectives by their order, and reduce one flat vector of the gradients that exist. A script with
several heads therefore gives all ranks the same kind of batch at the same time, and moving batches would break that.

A pass is a sequence of events: a sharded unit runs, or some gradients are reduced. Each is known before its collective
starts. While they are those of the previous pass, the ranks agree without a message.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterator
from contextlib import contextmanager

from ripieno.orchestrator.errors import LoopError
from ripieno.orchestrator.scripts.balancing.backends import Backend, Work
from ripieno.orchestrator.scripts.balancing.rank_exchange import StoreExchange

OBSTACLE = "the batches of a step use different layers of the sharded model"
REMEDY = "Run every layer in each pass, for example by adding 0 times its output to the loss"
END = -1


class LayerOrder:
    """The events of one rank's passes. Units and parameters have the same numbers on all ranks.

    Args:
        group: The ranks that shard one copy of the model.
        pin: Keeps the sampler's plan in later steps.
        previous: The events of the latest pass that was a step's last (True), and that was not. Modified in place.
    """

    def __init__(
        self,
        exchange: StoreExchange,
        group: Collection[int],
        pin: Callable[[str], None],
        previous: dict[bool, list[int]],
        backend: Backend,
    ) -> None:
        self._exchange = exchange
        self._group = group
        self._pin = pin
        self._backend = backend
        self._previous = previous
        self._events: list[int] = []  # each is the hash of all up to it
        self._gradients: list[int] = []  # since the latest reduction
        self._used: set[int] = set()
        self._used_earlier: set[int] | None = None  # by the step's previous pass
        self._work: Work | None = None
        self._is_moved = False

    @contextmanager
    def watch_pass(self, work: Work, *, is_moved: bool) -> Iterator[None]:
        self._work = work
        self._is_moved = is_moved
        self._events = []
        self._used = set()
        yield
        self.note_reduction()
        self._add_event(END)
        if self._used_earlier not in (None, self._used):
            self._note_difference()
        self._work = None
        self._previous[work.is_last] = self._events
        self._used_earlier = None if work.is_last else self._used

    def note_unit(self, number: int) -> None:
        if self._work is not None:
            self._use(number)
            self._add_event(number)

    def note_gradient(self, number: int) -> None:
        if self._work is not None:
            self._use(number)
            self._gradients.append(number)

    def note_reduction(self) -> None:
        if self._gradients:
            self._add_event(tuple(self._gradients if self._backend.reduces_in_order else sorted(self._gradients)))
            self._gradients = []

    def _use(self, number: int) -> None:
        self._used.add(number)
        if self._used_earlier is not None and number not in self._used_earlier:
            self._note_difference()

    def _note_difference(self) -> None:
        assert self._work is not None
        if self._backend.defers_reduction and not self._work.is_plain:
            raise LoopError(f"{OBSTACLE}, unlike those of the first step, so their gradients would be mixed. {REMEDY}.")
        self._pin(f"{OBSTACLE}. {REMEDY}")

    def _add_event(self, event: Hashable) -> None:
        work = self._work
        assert work is not None
        position = len(self._events)
        self._events.append(hash((*self._events[-1:], event)))
        expected = self._previous.get(work.is_last, [])[position : position + 1]
        if not self._is_moved or expected == self._events[-1:]:
            return
        ranks = range(self._exchange.world_size) if work.is_last else self._group
        if not self._exchange.meet(f"{work.following}/{self._events[-1]}", ranks):
            raise LoopError(f"{OBSTACLE}, unlike those of the first step, and have been moved already. {REMEDY}.")
