"""The manual's search leads to the right page for the field's standard terms."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FIRST_PAGE = {
    "backup workers": "quorums/",
    "checkpoint": "checkpoints/",
    "gradient accumulation": "mixed-precision/",
    "mixed precision": "mixed-precision/",
    "early stopping": "checkpoints/",
    "sharded": "fsdp-deepspeed/",
    "straggler": "balance/",
    "preemption": "scheduling/",
    "data loader": "data/",
    "all-reduce": "multi-node/",
    "fault tolerance": "fault-tolerance/",
    "differential privacy": "differential-privacy/",
    "non-IID": "federate/",
    "multi-node": "multi-node/",
    "reproducible": "reproducibility/",
}


@pytest.mark.skipif(shutil.which("node") is None, reason="needs Node.js to run the site's search code")
@pytest.mark.slow
def test_standard_terms_lead_to_their_pages(tmp_path: Path) -> None:
    build = [sys.executable, "-m", "mkdocs", "build", "--quiet", "-f", "docs/mkdocs.yml", "-d", str(tmp_path)]
    subprocess.run(build, cwd=ROOT, check=True)
    search = ["node", "tests/support/site_search.js", str(tmp_path), *FIRST_PAGE]
    found = subprocess.run(search, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True)
    assert json.loads(found.stdout) == FIRST_PAGE
