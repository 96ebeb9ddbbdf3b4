"""Balanced steps and backup workers for a script with its own training loop."""

from ripieno.orchestrator.external_programs.replacements import is_replacement
from ripieno.orchestrator.own_loop.backup_workers import BackupWorkers
from ripieno.orchestrator.own_loop.balancing.balanced_loader import BalancedLoader, balance
from ripieno.orchestrator.own_loop.balancing.balanced_step import Step
from ripieno.orchestrator.own_loop.balancing.loss_check import check_rebatch
from ripieno.orchestrator.own_loop.checkpointing.named_state import register_state
from ripieno.orchestrator.own_loop.kept_loop.shared_loader import SharedLoader
from ripieno.orchestrator.own_loop.ranks.default_process_group import init_process_group

__all__ = [
    "BackupWorkers",
    "BalancedLoader",
    "SharedLoader",
    "Step",
    "balance",
    "check_rebatch",
    "init_process_group",
    "is_replacement",
    "register_state",
]
