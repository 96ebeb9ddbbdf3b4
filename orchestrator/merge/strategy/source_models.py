"""The sources of a merge: loaded from given models, or trained as parents from a common start."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from enum import StrEnum
from typing import Any, NamedTuple

from msgspec import Struct

from ripieno.orchestrator.engine.core.messages import GIVEN, NONE, Ref, WorkResult
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.merge.strategy.candidate_model import MergeEntry, make_entry
from ripieno.orchestrator.merge.strategy.merge_settings import MergeSettings
from ripieno.orchestrator.runtime.strategy.model_evaluation import read_split_sizes
from ripieno.orchestrator.search.strategy.checkpointed_trial_training import NON_FINITE_DATA_HINT, has_stepped


class MergeRequest(NamedTuple):
    """A work request. `name` identifies its target: "base", "source.N" or "candidate.N"."""

    name: str
    kind: str
    inputs: Mapping[str, Ref]
    params: Mapping[str, Any]


class Step(StrEnum):
    TAKE = "take"  # load the given models, or initialize weights
    BASE = "base"  # train the parents' common start
    PARENTS = "parents"  # train each parent from it
    READY = "ready"


class Sources(Struct, rename={"num_work_items": "works", "requested": "asked", "num_evaluated": "judged"}):
    """Preparation of the sources and the base model.

    Attributes:
        num_work_items: Number of work items in the current step, of which `requested` are requested and `done`
            finished.
        samples: Number of samples by split.
        trained: Finished training runs.
        num_evaluated: Sources evaluated on validation data.
        stepped: Some training run had a finite loss.
    """

    step: Step = Step.TAKE
    num_work_items: int = 0
    requested: int = 0
    done: int = 0
    base: Ref = NONE
    start: Ref = NONE
    entries: list[MergeEntry] = []
    samples: dict[str, int] = {}
    trained: int = 0
    num_evaluated: int = 0
    stepped: bool = False

    @property
    def ready(self) -> bool:
        return self.step is Step.READY

    def take_requests(self, settings: MergeSettings, free_slots: int) -> Sequence[MergeRequest]:
        """Return up to `free_slots` new work requests of the current step."""
        if self.ready:
            return ()
        if not self.num_work_items:
            self.num_work_items = self._begin(settings)
        first, self.requested = self.requested, min(self.requested + free_slots, self.num_work_items)
        return [self._make_work(settings, number) for number in range(first, self.requested)]

    def record_result(self, settings: MergeSettings, name: str, completed: WorkResult) -> None:
        """Record a result, and advance after the step's last one. Raise RunFailed if too few models remain."""
        weights = completed.result.outputs.get("weights", NONE)
        if completed.work.kind == "init":
            self.samples = read_split_sizes(completed)
        else:
            self.trained += 1
            self.stepped = self.stepped or has_stepped(completed)
        if name == "start":
            self.start = weights
        elif name == "base":
            self.base = weights
        else:
            entry = self.entries[int(name.partition(".")[2])]
            entry.weights, entry.converted = weights, completed.result.outputs.get("converted", NONE)
        self.done += 1
        if self.done == self.num_work_items:
            self._advance_step(settings)

    def list_live_refs(self, settings: MergeSettings) -> Iterable[Ref]:
        """Return the base and the references needed only to prepare the sources."""
        yield from (self.base, self.start)
        if self.step is Step.TAKE and settings.parents is None:
            yield from (Ref(f"{GIVEN}source.{number}") for number in range(len(settings.sources)))
            yield from [Ref(f"{GIVEN}base")] * settings.with_base

    @property
    def _divergence_hint(self) -> str:
        """The hint for diverged training."""
        return "a smaller learning rate may help" if self.stepped else NON_FINITE_DATA_HINT

    def _begin(self, settings: MergeSettings) -> int:
        """Start a step and return its number of work items."""
        parents = settings.parents
        if parents is None:
            self.entries = [make_entry(label, arguments) for label, arguments in settings.sources]
            return len(self.entries) + settings.with_base
        if self.step is not Step.PARENTS:
            return 1
        self.entries = [make_entry(f"parent {number}", settings.model) for number in range(parents.count)]
        return parents.count

    def _make_work(self, settings: MergeSettings, number: int) -> MergeRequest:
        """Return the current step's work request with this index. The base comes first."""
        parents = settings.parents
        if parents is None:
            number -= settings.with_base
            name = "base" if number < 0 else f"source.{number}"
            params = {"model": settings.model if number < 0 else self.entries[number].arguments, "source": True}
            if name in settings.converted:
                params |= {"base_model": settings.converted[name]} if number < 0 else {"merged_model": settings.model}
            return MergeRequest(name, "init", {"given": Ref(GIVEN + name)}, params)
        if self.step is Step.TAKE:
            return MergeRequest("start", "init", {}, {"model": settings.model})
        if self.step is Step.BASE:
            return _request_training("base", 0, self.start, settings, parents.start_epochs)
        return _request_training(f"source.{number}", number + 1, self.base, settings, parents.epochs)

    def _advance_step(self, settings: MergeSettings) -> None:
        self.num_work_items = self.requested = self.done = 0
        if settings.parents is None or self.step is Step.PARENTS:
            self._end()
        elif self.step is Step.TAKE and settings.parents.start_epochs:
            self.step = Step.BASE
        else:
            if self.step is Step.TAKE:
                self.base = self.start
            if not self.base:
                raise RunFailed(f"the base model for merge.parents diverged in training: {self._divergence_hint}")
            self.start, self.step = NONE, Step.PARENTS

    def _end(self) -> None:
        self.step = Step.READY
        diverged = [entry.label for entry in self.entries if not entry.weights]
        self.entries = [entry for entry in self.entries if entry.weights]
        if diverged and len(self.entries) < 2:
            reason = f"{', '.join(diverged)} diverged in training, so there is nothing to merge"
            raise RunFailed(f"{reason}: {self._divergence_hint}")
        if not self.samples["validation"]:
            raise RunFailed(
                "a merge needs validation data to compare the merged models, but Task.data returned none. "
                "Return a validation split from Task.data"
            )


def _request_training(name: str, number: int, weights: Ref, settings: MergeSettings, epochs: float) -> MergeRequest:
    """Request training from these weights, with its own data order."""
    assert settings.parents is not None
    span = {"number": number, "start": 0.0, "end": epochs}
    params = {**settings.parents.training, **span, "model": settings.model}
    return MergeRequest(name, "trial", {"weights": weights}, params)
