"""Quorums: pure rules for how many results close a round.

To add one, write its file, register it in `engine/components.py` and document it. Validation, simulation and the
contract suite use the registry. A quorum's options are its fields, annotated with `Meta`; an option named `k` always
means a number of results that each round must request. Its `needs` attribute lists what it requires besides timings.
"""

from ripieno.orchestrator.engine.core.quorum_config_requirements import Need
from ripieno.orchestrator.train.backup_workers.adasync_quorum import AdaSync
from ripieno.orchestrator.train.backup_workers.deadline_and_min_results import MIN_RESULTS, Deadline, MinimumResults
from ripieno.orchestrator.train.backup_workers.dynamic_backup_workers import Dynamic
from ripieno.orchestrator.train.backup_workers.fixed_backup_workers import First, Full, Static
from ripieno.orchestrator.train.backup_workers.max_throughput_quorum import Rate
from ripieno.orchestrator.train.backup_workers.original_dynamic_backup_workers import Dbw
from ripieno.orchestrator.train.backup_workers.partial_local_steps import Bell

__all__ = [
    "MIN_RESULTS",
    "AdaSync",
    "Bell",
    "Dbw",
    "Deadline",
    "Dynamic",
    "First",
    "Full",
    "MinimumResults",
    "Need",
    "Rate",
    "Static",
]
