"""Balanced steps and backup workers for a script with its own training loop."""

from ripieno.orchestrator.balanced_loop.balanced_loader import BalancedLoader, balance
from ripieno.orchestrator.balanced_loop.balanced_step import Step
from ripieno.orchestrator.own_loop.backup_workers import BackupWorkers
from ripieno.orchestrator.own_loop.default_process_group import init_process_group
from ripieno.orchestrator.own_loop.shared_loader import SharedLoader

__all__ = ["BackupWorkers", "BalancedLoader", "SharedLoader", "Step", "balance", "init_process_group"]
