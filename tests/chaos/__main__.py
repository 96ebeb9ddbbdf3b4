"""Run simulated fault schedules for a range of seeds: python -m tests.chaos FIRST LAST

Prints one line per schedule, and then the ones that failed.
"""

import sys
import traceback
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support.virtual_chaos import draw_schedule, run_schedule


def main() -> int:
    wrong = []
    for seed in range(int(sys.argv[1]), int(sys.argv[2]) + 1):
        schedule = draw_schedule(seed)
        label = f"{seed}: {schedule.case}, {', '.join(sorted(schedule.faults))}"
        with TemporaryDirectory(dir="/dev/shm" if Path("/dev/shm").is_dir() else None) as folder:
            try:
                survived = run_schedule(schedule, Path(folder))
            except Exception:
                traceback.print_exc()
                wrong.append(label)
            else:
                print(f"{label}: {survived.kills} deaths of the engine; {survived.failed or 'done'}", flush=True)
    print(f"{len(wrong)} did not hold", *wrong, sep="\n")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
