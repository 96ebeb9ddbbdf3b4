"""A command that sums squares, and resumes from its own checkpoint."""

import json
import os
import sys
from pathlib import Path

from settings import FACTOR
from work import work

run = sys.argv[1]
checkpoint = Path(os.environ["RIPIENO_CHECKPOINT_DIR"], "sum.json")
done, total = json.loads(checkpoint.read_text()) if checkpoint.exists() else (0, 0)
for number in range(done + 1, int(sys.argv[2]) + 1):
    work(run, 1)
    total += FACTOR * number**2
    checkpoint.with_suffix(".new").write_text(json.dumps([number, total]))
    checkpoint.with_suffix(".new").replace(checkpoint)
print(f"result={total}")
