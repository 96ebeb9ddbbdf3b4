"""Compare generated scripts with and without Ripieno. Without seeds or combinations, run all pairs of values."""

import argparse
import sys
import time
from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.scripts.differential.combinations import DIMENSIONS, cover_pairs, parse_combination
from tests.scripts.differential.comparison import AGREES, FAILS, REFUSED, judge
from tests.scripts.differential.launcher import HANG_S, open_launcher
from tests.scripts.differential.refusals import list_refusals


def parse_arguments():
    values = {"nargs": "+", "default": [], "choices": sum(DIMENSIONS.values(), ()), "metavar": "VALUE"}
    parser = argparse.ArgumentParser(
        "python -m tests.scripts.differential", description=__doc__, epilog=str(DIMENSIONS)
    )
    parser.add_argument("combinations", nargs="*", type=parse_combination, help="seeds, or values as in heads-hsdp")
    parser.add_argument("--only", **values, help="keep these values; those of one dimension are alternatives")
    parser.add_argument("--without", **values, help="leave out these values")
    parser.add_argument("--pairs-seed", type=int, default=0, help="selects another cover of all pairs")
    parser.add_argument("--folder", type=Path, help="keep the outputs here, and reuse its oracles")
    parser.add_argument("--hang-s", type=float, default=HANG_S, help="the time after which a start has hung")
    parser.add_argument("--list", action="store_true", help="only print the combinations")
    return parser.parse_args()


def select_combinations(arguments):
    allowed = set()
    for values in DIMENSIONS.values():
        allowed.update(set(arguments.only).intersection(values) or values)
    allowed -= set(arguments.without)
    combinations = arguments.combinations or cover_pairs(list_refusals, arguments.pairs_seed)
    return list(filter(allowed.issuperset, combinations))


def main():
    arguments = parse_arguments()
    combinations = select_combinations(arguments)
    if arguments.list:
        print(*combinations, sep="\n")
        return 0
    counts = Counter()
    with (
        TemporaryDirectory() as scratch,
        open_launcher(Path(arguments.folder or scratch).absolute(), combinations, arguments.hang_s) as launcher,
    ):
        for combination in combinations:
            started_s = time.monotonic()
            verdict = judge(launcher, combination)
            counts[verdict.outcome] += 1
            detail = "work moved" if verdict.has_moved else verdict.detail
            print(f"{verdict.outcome:7} {time.monotonic() - started_s:4.1f} s  {combination}  {detail}", flush=True)
    print(", ".join(f"{counts[outcome]} {outcome}" for outcome in (AGREES, REFUSED, FAILS)))
    return int(counts[FAILS] > 0)


if __name__ == "__main__":
    sys.exit(main())
