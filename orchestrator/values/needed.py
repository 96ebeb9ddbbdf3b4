"""Which values a run may still need, by what its core has out: the roots of snapshots and of garbage collection."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

from orchestrator.core import Core
from orchestrator.core.records import (
    EXPORT,
    LACKED,
    LEAST,
    RESIDUAL,
    SEND,
    SENT_LATER,
    STEPS,
    STOP_AFTER,
    Ref,
    Result,
    Told,
    Wake,
    Work,
    is_resident,
)
from trainers.gangs import RANKS, TRAINER


def unfinished(core: Core) -> Iterator[Work]:
    """Work that is out, waits for a slot, or was answered but not told yet."""
    placement = core.state.placement
    yield from (attempt.work for attempt in chain(placement.flights.values(), *placement.queues.values()))
    yield from (as_answered(told.work, told.result) for told in _untold(core))


def as_answered(work: Work, result: Result) -> Work:
    """The work that gives this answer again, bit for bit: with the steps that were done of it, by as many processes as
    did it, and without the inputs that they lacked."""
    said = {STOP_AFTER: STEPS} if STOP_AFTER in work.params else {}
    said |= {RANKS: RANKS} if TRAINER in work.params else {}
    found = {param: int(result.metrics[figure]) for param, figure in said.items() if figure in result.metrics}
    there = {name: ref for name, ref in work.inputs.items() if LACKED + name not in result.metrics}
    wanted = LEAST in work.params and bool(result.outputs)  # also where a machine computes a little otherwise
    if not found and not wanted and len(there) == len(work.inputs):
        return work
    params = {param: value for param, value in work.params.items() if param != LEAST or not wanted}
    return work._replace(params={**params, **found}, inputs=there)


def roots(core: Core) -> set[Ref]:
    """References from which all that is still needed can be made: the strategy's, inputs of unfinished work, and what
    was answered, is not yet told and could not be made again. Resident values are left out."""
    return {ref for ref in _referenced(core) if not is_resident(ref)}


def _referenced(core: Core) -> set[Ref]:
    given = (work.inputs.values() for work in unfinished(core))
    lasting = (told.result.outputs.values() for told in _untold(core) if told.work.lasting)
    return set(core.strategy.held()).union(*given, *lasting)


def held(core: Core) -> set[Ref]:
    """All references that may still be used: `roots`, resident ones, and outputs not yet told."""
    return _referenced(core).union(*(told.result.outputs.values() for told in _untold(core)))


def lasting(core: Core, wake: Wake) -> list[Ref]:
    """Of the values that a wake brings, before it is handled, those that could not be made again."""
    return [ref for work, result in _awaited(core, wake) if work.lasting for ref in result.outputs.values()]


def exported(core: Core, wake: Wake) -> list[Ref]:
    """Return the values of a wake that were made of resident ones, which no snapshot of the engine has."""
    return [ref for work, result in _awaited(core, wake) if work.kind == EXPORT for ref in result.outputs.values()]


def remembered(core: Core, wake: Wake) -> list[tuple[Result, Ref]]:
    """The answers that a wake brings, before it is handled, of workers that go on from what they remember; each with
    a value that has stayed with its worker, if that is on another host."""
    found = []
    for work, result in _awaited(core, wake):
        if RESIDUAL in result.outputs:
            found.append((result, result.outputs[RESIDUAL]))
        elif result.outputs and SENT_LATER in work.params:
            found.append((result, result.outputs["gradient"]))
        elif result.outputs and work.kind == SEND:
            found.append((result, work.inputs["own"]))
    return found


def _awaited(core: Core, wake: Wake) -> Iterator[tuple[Work, Result]]:
    """No repeats, and none of superseded attempts."""
    flights = core.state.placement.flights
    answered = ((event, flights.get(event.work_id)) for event in wake.events if isinstance(event, Result))
    return ((flight.work, result) for result, flight in answered if flight and flight.number == result.attempt)


def _untold(core: Core) -> Iterator[Told]:
    return chain(*(round_.counted for round_ in core.state.rounds.values() if not round_.met))
