"""A range test as a run like any other: the spec's own, with a learning rate that grows by a factor at each step."""

from __future__ import annotations

from collections.abc import Callable
from tempfile import TemporaryDirectory
from typing import TypeAlias

from orchestrator.core.records import Actions, Wake
from orchestrator.errors import BadInput, RunFailed
from orchestrator.gate.search import training_of
from orchestrator.outcome.outcome import Outcome
from orchestrator.range_test.found import Found
from orchestrator.running.stop import Stop
from orchestrator.searching.basis import basis, config_of
from orchestrator.searching.declaration import read_space
from orchestrator.spec import Optimizer, Quorum, Search, Spec
from orchestrator.spec.common import EveryRounds, Tracking
from orchestrator.spec.train import Schedule, Train
from orchestrator.spec.variations import changed, without_judgement
from orchestrator.verbs.start import given_start
from trainers.training.range_curve import RangeCurve

LOW, HIGH, STEPS = 1e-6, 10.0, 100
FACTOR = (HIGH / LOW) ** (1 / (STEPS - 1))
FEW = 5  # steps, after which a loss that is infinite is the learning rate's doing


class CannotTest(BadInput):
    """There is no learning rate to find here. reason: a sentence."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason

    def __str__(self) -> str:
        return self.reason


class Measured:
    """Sees the curve, and has the run stop when that is whole."""

    def __init__(self, stop: Stop, telling: Callable[[float], None]) -> None:
        self.curve, self._whole = RangeCurve(), False
        self._stop, self._telling = stop, telling

    def __call__(self) -> bool:
        return self._whole or self._stop()

    def notify(self, callback: Callable[[], None]) -> None:
        self._stop.notify(callback)

    def seen(self, wake: Wake, actions: Actions) -> None:
        for row in actions.rows:
            if "loss" in row.metrics and not self._whole:
                works = self.curve.add(LOW * FACTOR ** (row.step - 1), row.metrics["loss"])
                self._whole = not works or row.step == STEPS
                self._telling(row.step / STEPS)


Do: TypeAlias = Callable[[Spec, Measured], Outcome]


def range_test(spec: Spec, do: Do, stop: Stop, telling: Callable[[float], None] = lambda share: None) -> Found | None:
    """Trains for 100 steps at most, and leaves no run behind; of a search one trial, see `_trial`. None: it was asked
    to stop.

    spec: that passed the gate. do: carries a run that has this observer, and is stopped by it. telling: is told of the
    share that is done.
    Raises:
        CannotTest: it is neither `train` nor `search`. RunFailed: training fails, or the loss never falls.
    """
    if spec.search is not None:
        spec = _trial(spec, spec.search)
    if spec.train is None or spec.then:
        what = "a chain" if spec.then else spec.verb
        raise CannotTest(f"this spec is {what}, and a range test trains: give one with train or search, and no then.")
    with TemporaryDirectory(prefix="range-test-") as folder:
        measured = Measured(stop, telling)
        outcome = do(_tested(spec, folder), measured)
    curve = measured.curve
    if stop():
        return None
    if outcome.outcome == "failed" and not (len(curve.points) > FEW and outcome.faults.rejected):
        raise RunFailed(outcome.reason)
    if curve.knee <= LOW * FACTOR**FEW:
        raise RunFailed(f"the loss falls with no learning rate from {LOW:g} to {HIGH:g}: look at the data and the loss")
    return Found(tuple(curve.points), curve.knee)


def _trial(spec: Spec, search: Search) -> Spec:
    """The training of one with the first option of each choice and the low end of each range."""
    categories = basis(read_space(search.space)[0], 2)
    params = training_of(search).of(config_of(categories, [0] * len(categories)))
    train = Train.model_validate({"workers": 1, "start": search.start, "frozen": search.frozen, **params})
    return spec.model_copy(update={"search": None, "train": train})


def _tested(spec: Spec, state: str) -> Spec:
    train = spec.train
    assert train is not None
    start = f"run:{train.continues}" if train.continues else train.start
    given = given_start(spec, start)
    spec = changed(
        without_judgement(spec),
        optimizer=Optimizer.model_validate({**train.optimizer.model_dump(), "lr": LOW}),
        learning_rate_schedule=Schedule.model_validate({"name": "ExponentialLR", "gamma": FACTOR}),
        learning_rate_plateau=None,
        learning_rate_rule="constant",
        elastic_batch=None,
        local_steps=1,
        overlap=False,
        outer_optimizer=None,
        quorum=Quorum.model_validate("full"),
        start=str(given["start"]) if given else None,
        continues=None,
        epochs=1e6,  # it is stopped before
        evaluate_every=EveryRounds(rounds=1_000_000_000),
    )
    return spec.model_copy(update={"state": state, "storage": None, "tracking": Tracking(enabled=False)})
