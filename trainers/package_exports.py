"""The names that `trainers` exports."""

from ripieno.trainers.determinism import machine, make_deterministic
from ripieno.trainers.errors import TrainersError
from ripieno.trainers.models.flat_parameters import unflatten
from ripieno.trainers.models.model_construction import build_model
from ripieno.trainers.operations import KINDS, run_kind
from ripieno.trainers.optimizing.lr_schedules import check_schedule
from ripieno.trainers.optimizing.optimizer_settings_check import check_optimizer
from ripieno.trainers.rng_seeding import claim_generators
from ripieno.trainers.tasks.after_step_context import Step
from ripieno.trainers.tasks.class_import_by_name import get_importing_module
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.metrics import Each, Total, Weighted
from ripieno.trainers.tasks.source_code_hashes import find_changed_sources, hash_sources
from ripieno.trainers.tasks.task_base_class import Task
from ripieno.trainers.tasks.task_loading import load_task, require_model_arguments
from ripieno.trainers.tensors.allocator_tuning import keep_freed_memory
from ripieno.trainers.tensors.safetensors_encoding import Tensors, decode, encode, fingerprint
from ripieno.trainers.tensors.thread_pools import limit_cores
from ripieno.trainers.training.worker_context import Context

__all__ = [
    "KINDS",
    "Context",
    "Each",
    "Split",
    "Step",
    "Task",
    "Tensors",
    "Total",
    "TrainersError",
    "Weighted",
    "build_model",
    "check_optimizer",
    "check_schedule",
    "claim_generators",
    "decode",
    "encode",
    "find_changed_sources",
    "fingerprint",
    "get_importing_module",
    "hash_sources",
    "keep_freed_memory",
    "limit_cores",
    "load_task",
    "machine",
    "make_deterministic",
    "require_model_arguments",
    "run_kind",
    "unflatten",
]
