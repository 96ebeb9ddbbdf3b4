"""Thread pools for elementwise tensor work, with one index range per core."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from functools import cache, partial
from itertools import pairwise
from threading import local

import torch

from ripieno._shared.machine_size import measure_machine

MIN_ELEMENTS_PER_THREAD = 1 << 18
"""Minimum number of elements per thread: about a quarter of a millisecond of work."""

_limit: int | None = None
_thread = local()


def limit_cores(count: int) -> None:
    """Limit this process's sums to `count` >= 1 cores, for hosts with many busy processes."""
    global _limit  # process-wide, like torch's thread count
    _limit = count


def count_useful_threads(count: int) -> int:
    """Return the number of threads, >= 1, worth using for `count` elements."""
    parts = count // MIN_ELEMENTS_PER_THREAD
    return min(_count_cores(), parts) if parts > 1 else 1


def run_concurrently[T](calls: Sequence[Callable[[], T]]) -> list[T]:
    """Run the calls in parallel and return their results in order. Errors are raised after all have finished."""
    if len(calls) <= 1:
        return [call() for call in calls]
    futures = [_get_pool().submit(call) for call in calls[1:]]
    try:
        first = calls[0]()
    finally:
        wait(futures)
    return [first, *(future.result() for future in futures)]


def map_ranges[T](count: int, chunk: int, function: Callable[[int, int], T]) -> list[T]:
    """Call `function(start, end)` in parallel on ranges that cover 0 … count, and return the results in order.

    There is one range per usable core, each of at least `MIN_ELEMENTS_PER_THREAD` elements. Ranges start at multiples
    of `chunk`, so the chunks do not depend on the number of cores. Errors propagate. `function` should spend time in
    torch, which releases the GIL.
    """
    parts = count_useful_threads(count)
    if parts == 1:
        return [function(0, count)]
    bounds = [min(round(count * n / parts / chunk), count // chunk) * chunk for n in range(parts)] + [count]
    return run_concurrently([partial(function, *bound) for bound in pairwise(bounds)])


@contextmanager
def open_single_threaded_pool(count: int) -> Iterator[ThreadPoolExecutor]:
    """Provide a pool of `count` threads in which torch and `map_ranges` are single-threaded.

    Calls that have not started are canceled on exit.
    """
    before = torch.get_num_threads()
    torch.set_num_threads(1)  # new threads inherit this
    pool = ThreadPoolExecutor(count, "alone", initializer=partial(setattr, _thread, "is_alone", True))
    try:
        yield pool
    finally:
        pool.shutdown(cancel_futures=True)
        torch.set_num_threads(before)


def map_with_prefetch[T, R](
    pool: ThreadPoolExecutor, function: Callable[[T], R], sizes: Mapping[T, int], budget: int
) -> Iterator[R]:
    """Yield `function(key)` for each key in order, prefetching within a size budget.

    The sizes of all pending results, including the one being consumed, sum to at most `budget`, which must be at least
    the largest size.
    """
    pending: deque[tuple[int, Future[R]]] = deque()
    for item, size in sizes.items():
        while size > budget:
            budget += pending[0][0]
            yield pending.popleft()[1].result()
        pending.append((size, pool.submit(function, item)))
        budget -= size
    while pending:
        yield pending.popleft()[1].result()


def _count_cores() -> int:
    if getattr(_thread, "is_alone", False):
        return 1
    cores = _count_machine_cpus()
    return cores if _limit is None else min(_limit, cores)


@cache
def _count_machine_cpus() -> int:
    return measure_machine().cpus


@cache
def _get_pool() -> ThreadPoolExecutor:
    return ThreadPoolExecutor(_count_cores(), thread_name_prefix="sums")
