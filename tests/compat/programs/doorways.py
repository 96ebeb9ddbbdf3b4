"""Today's equivalents of the internal names by which a release's tests run a spec or a command without Ray.

If one of these moves, change its import here. `record_programs.DOORWAYS` has the names in each release.
"""

from digits_runs import StopAfter, make_virtual_opener, open_inline_pool

from ripieno.orchestrator.cli.app import app
from ripieno.orchestrator.runs.lifecycle.multi_stage_run import run_chain
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.preflight.validate_spec import check, check_statically
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.spec import SpecInvalid

__all__ = [
    "SpecInvalid",
    "StopAfter",
    "app",
    "check",
    "check_statically",
    "make_virtual_opener",
    "open_inline_pool",
    "replay",
    "resume",
    "run_chain",
    "start",
]
