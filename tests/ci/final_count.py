"""`python -m tests.ci.final_count FOLDER` counts the outcomes of the selection in FOLDER and of the quick tests.

It exits with 1 if a test failed, if one that was due did not run, or if a main path has no test that passed.
"""

import sys
from collections import Counter
from pathlib import Path

from tests.ci.records import MAIN_PATHS, collect_cases, read_lines, read_main_paths, read_results


def main(folder):
    cases, results = collect_cases(), read_results()
    planned = dict.fromkeys(read_lines(folder / "left-out"), "left out")
    planned |= dict.fromkeys(read_lines(folder / "selected"), "missing")
    planned |= {case.id: "missing" for case in cases if case.is_quick}
    found = {case.id: "later" for case in cases} | planned
    found |= {test: result.outcome for test, result in results.items() if test in found}
    counts = Counter(found.values())
    for test in [test for test, outcome in found.items() if outcome == "missing"][:20]:
        print(f"did not run: {test}", file=sys.stderr)
    passed = {name for case in cases if found[case.id] == "passed" for name in case.names}
    uncovered = {name for _, name in read_main_paths()} - passed
    for name in sorted(uncovered):
        print(f"{MAIN_PATHS} lists {name}, but no such test passed", file=sys.stderr)
    print(
        f"of {len(found):,} tests, {counts['passed']:,} passed, {counts['failed']:,} failed, "
        f"{counts['skipped']:,} were skipped, {counts['missing']:,} were due but did not run, "
        f"{counts['left out']:,} of the change's did not fit the time, and {counts['later']:,} are due on other days"
    )
    return int(bool(counts["failed"] or counts["missing"] or uncovered))


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
