"""`python -m tests.fuzz FIRST LAST`: validate the mutated specs of these seeds, and print crashes and hangs.

Exits with 1 if there are any. Cost: 100,000 specs take one core-hour.
"""

from __future__ import annotations

import sys
import time

from tests.fuzz.spec_validation import find_crash

PROGRESS_EVERY = 1000


def main(first: int, last: int) -> int:
    """Try the seeds in range(first, last)."""
    faults, slowest, began_s = 0, (0.0, first), time.monotonic()
    for done, seed in enumerate(range(first, last), start=1):
        before_s = time.process_time()
        if found := find_crash(seed):
            faults += 1
            print(f"--- seed {seed}\n{found}", flush=True)
        slowest = max(slowest, (time.process_time() - before_s, seed))
        if done % PROGRESS_EVERY == 0 or seed + 1 == last:
            rate = done / (time.monotonic() - began_s)
            cost = f"{rate:.0f}/s, most CPU {slowest[0]:.1f} s (seed {slowest[1]})"
            print(f"{done:,} mutants, {faults} faults, {cost}", flush=True)
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]), int(sys.argv[2])))
