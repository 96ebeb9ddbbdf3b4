"""Backup workers for a script with its own training loop, in place of `DistributedDataParallel`."""

from ripieno.orchestrator.own_loop.backup_workers import BackupWorkers
from ripieno.orchestrator.own_loop.default_process_group import init_process_group
from ripieno.orchestrator.own_loop.shared_loader import SharedLoader

__all__ = ["BackupWorkers", "SharedLoader", "init_process_group"]
