"""The verdict on one combination."""

import re
from collections import Counter, defaultdict
from typing import NamedTuple

import numpy as np

from tests.scripts.differential.records import VICTIM
from tests.scripts.differential.refusals import list_refusals

AGREES = "agree"
REFUSED = "refused"
FAILS = "fail"


class Verdict(NamedTuple):
    outcome: str
    detail: str = ""
    has_moved: bool = False


def judge(launcher, combination):
    """Run a combination, and compare each of its starts with the oracle's."""
    starts = launcher.run(combination)
    last = starts[-1]
    cause = _find_cause(combination, last.error)
    if last.error and not cause:
        return Verdict(FAILS, last.error)
    if cause and not any(record.kind == "weights" for start in starts for record in start.records):
        return Verdict(REFUSED, cause)
    oracles = launcher.run_oracle(combination)
    if oracles[-1].error:
        return Verdict(FAILS, f"without Ripieno: {oracles[-1].error}")
    for number, (start, oracle) in enumerate(zip(starts, oracles, strict=False)):
        if differences := list(filter(None, _compare(combination, start, oracle.records))):
            return Verdict(FAILS, f"start {number}: {'; '.join(differences)}")
    if cause:
        return Verdict(REFUSED, cause)
    return Verdict(AGREES, has_moved=_place_passes(last.records) != _place_passes(oracles[-1].records))


def judge_stopped(launcher, combination, generator):
    """Stop a script at a random moment before its last two steps, and compare it with the uninterrupted oracle."""
    (oracle,) = launcher.run_oracle(combination)
    rank = generator.randrange(combination.ranks)
    moments = sum(record.rank == rank for record in oracle.records)
    is_uneven = combination.event == "uneven" or combination.level == "rebatch"  # a rank may have far fewer records
    start = launcher.run_stopped(combination, rank, generator.randint(1, int(moments * (0.45 if is_uneven else 0.7))))
    differences = list(filter(None, _compare(combination, start, oracle.records)))
    if _count_updates(start.records) != _count_updates(oracle.records):
        differences.append("steps were repeated")
    return Verdict(FAILS if differences else AGREES, "; ".join(differences))


def _count_updates(records):
    return sum(record.kind == "weights" for record in records)


def _find_cause(combination, error):
    refusals = list_refusals(combination)
    return next((refusal.cause for refusal in refusals if re.search(f"LoopError: .*({refusal.pattern})", error)), "")


def _compare(combination, start, expected):
    records = start.records
    yield _compare_values("weights", records, expected)
    if not start.is_complete:
        return
    if combination.level == "rebatch":
        records = list(_split_batches(records))
        expected = list(_split_batches(expected))
    yield _compare_calls(records, expected, may_repeat=combination.wrapper == "backup")  # a busy host stalls too
    yield _compare_values("figure", records, expected)
    if _count_calls(records) == _count_calls(expected) and combination.event != "kill":
        yield _compare_values("meter", records, expected)
    absent = VICTIM if combination.event == "kill" else None
    if missing := _list_values(expected, absent) - _list_values(records, absent):
        name, step, rank = min(missing)
        yield f"rank {rank} lacks {name} at step {step}"


def _split_batches(records):
    """Replace the calls for each batch by one for each of its samples."""
    for record in records:
        if record.name in ("pass", "on_after_batch_transfer"):
            numbers = record.value[0] if record.name == "pass" else record.value
            yield from (record._replace(value=number) for number in numbers)
        elif record.name != "on_after_backward":
            yield record


def _compare_calls(records, expected, *, may_repeat):
    found = _count_calls(records)
    right = _count_calls(expected)
    surplus = found.keys() - right.keys() if may_repeat else found - right
    missing = right.keys() - found.keys() if may_repeat else right - found
    kinds = {"surplus": surplus, "missing": missing}
    return ", ".join(f"{len(calls)} {kind} calls such as {min(calls)}" for kind, calls in kinds.items() if calls)


def _compare_values(kind, records, expected):
    """Describe the first wrong value. For a figure that differs between the oracle's ranks, their mean is right too."""
    right = defaultdict(dict)
    for record in expected:
        if record.kind == kind:
            right[record.name, record.step][record.rank] = record.value
    for record in sorted((record for record in records if record.kind == kind), key=lambda record: record.step):
        by_rank = right[record.name, record.step]
        subject = f"{record.name} at step {record.step} on rank {record.rank}"
        if record.rank not in by_rank:
            return f"surplus {subject}"
        own = by_rank[record.rank]
        if _is_close(record.value, own):
            continue
        if kind == "weights":
            return f"{subject} are off by {np.abs(np.subtract(record.value, own)).max():.2g}"
        if not _is_close(record.value, np.mean(list(by_rank.values()))):
            return f"{subject} is {record.value:.5g} for {own:.5g}"
    return ""


def _is_close(found, right):
    return np.allclose(found, right, rtol=1e-4, atol=2e-5)


def _count_calls(records):
    return Counter((record.step, record.name, str(record.value)) for record in records if record.kind == "call")


def _list_values(records, absent):
    return {(name, step, rank) for kind, name, step, rank, _ in records if kind != "call" and rank != absent}


def _place_passes(records):
    return [(record.rank, record.value) for record in records if record.name == "pass"]
