"""Today's equivalents of the internal names by which a release's tests run a spec or a command without Ray.

If one of these moves, change its import here. `record_programs.DOORWAYS` has the names in each release.
"""

from digits_runs import StopAfter, make_virtual_opener, open_inline_pool

from ripieno.orchestrator.cli.app import app
from ripieno.orchestrator.preflight.validate_spec import check, check_statically
from ripieno.orchestrator.replay.weight_verification import replay
from ripieno.orchestrator.running.multi_stage_run import run_chain
from ripieno.orchestrator.running.run_lifecycle import resume, start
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
