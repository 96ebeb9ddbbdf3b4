"""The registry of worker operations ("kinds"). A new operation is one file and one line here."""

from __future__ import annotations

from collections.abc import Mapping

from ripieno.trainers.errors import KindUnknown
from ripieno.trainers.operations.all_reduce_replica import do_nothing, export_replica, load_replica, step_replica
from ripieno.trainers.operations.batch_gradient import compute_gradient
from ripieno.trainers.operations.batch_inference import load_predictor, predict_rows
from ripieno.trainers.operations.block_costs import compute_block_costs
from ripieno.trainers.operations.compress_model import compress_model
from ripieno.trainers.operations.evaluate import evaluate, summarize_split
from ripieno.trainers.operations.federate.batched_client_training import (
    MeanUpdate,
    run_local_updates,
    run_mean_update,
    train_mean_update,
)
from ripieno.trainers.operations.federate.client_bundles import repeat_for_clients
from ripieno.trainers.operations.federate.client_data_partition import describe_partition
from ripieno.trainers.operations.federate.client_evaluation import evaluate_client
from ripieno.trainers.operations.federate.grouped_client_updates import with_stacked_updates, with_summed_updates
from ripieno.trainers.operations.federate.kept_updates import with_kept_inputs, with_kept_output
from ripieno.trainers.operations.federate.local_client_training import (
    LocalUpdateParams,
    run_local_update,
    train_local_update,
)
from ripieno.trainers.operations.federate.malicious_clients import with_attack
from ripieno.trainers.operations.federate.own_client_training import (
    run_own_evaluation,
    run_own_update,
    with_own_training,
)
from ripieno.trainers.operations.federate.personalization import average_personal, with_personal_parameters
from ripieno.trainers.operations.federate.secure_aggregation import (
    compute_secure_sum,
    generate_keys,
    reveal_shares,
    run_masked_update,
    share_secrets,
)
from ripieno.trainers.operations.federate.server_aggregation import combine, with_inputs_on_device
from ripieno.trainers.operations.local_sgd_steps import run_local_steps
from ripieno.trainers.operations.lr_range_test import run_range_test
from ripieno.trainers.operations.merge.best_source import take_best_source
from ripieno.trainers.operations.merge.cosine_similarity import compute_cosines
from ripieno.trainers.operations.merge.data_free_merge import merge_models
from ripieno.trainers.operations.merge.distillation import distill_ensemble
from ripieno.trainers.operations.merge.ensemble import build_ensemble
from ripieno.trainers.operations.merge.fisher_merging import run_fisher
from ripieno.trainers.operations.merge.git_re_basin import run_git_re_basin
from ripieno.trainers.operations.merge.learned_task_vector_coefficients import run_atlas
from ripieno.trainers.operations.merge.regmean import run_regmean, run_regmean_plusplus
from ripieno.trainers.operations.model_file_export import describe_model, record_example
from ripieno.trainers.operations.model_update_compression import with_compression, with_decompression
from ripieno.trainers.operations.operation_interface import Json, Kind, Outputs
from ripieno.trainers.operations.optimizer_step import aggregate
from ripieno.trainers.operations.predict import predict
from ripieno.trainers.operations.search.architecture_costs import measure_architectures
from ripieno.trainers.operations.search.autohas_candidate_evaluation import run_candidate
from ripieno.trainers.operations.search.chance_level import measure_chance_level
from ripieno.trainers.operations.search.cross_validation import run_trial_with_folds
from ripieno.trainers.operations.search.shared_weight_training import train_shared_weights
from ripieno.trainers.operations.tensor_transfer import receive, send
from ripieno.trainers.operations.weight_and_optimizer_initialization import count_samples, initialize
from ripieno.trainers.operations.worker_warm_up import prepare
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.worker_context import Context

__all__ = ["KINDS", "Json", "Kind", "Outputs", "run_kind"]

_SENT_UPDATE = with_compression(
    with_attack(with_own_training(with_personal_parameters(run_local_update), run_own_update)), "update"
)
_LOCAL_UPDATE = with_kept_output(_SENT_UPDATE, "local_update", train_local_update, LocalUpdateParams)
_COMBINE = with_decompression(with_inputs_on_device(with_stacked_updates(with_summed_updates(combine))), "update.")

KINDS: Mapping[str, Kind] = {
    "aggregate": with_decompression(aggregate, "gradient."),
    "architecture_costs": measure_architectures,
    "atlas": run_atlas,
    "best_source": take_best_source,
    "block_costs": compute_block_costs,
    "candidate": run_candidate,
    "chance_level": measure_chance_level,
    "combine": with_kept_inputs(_COMBINE, {"local_update": train_local_update, "mean_update": train_mean_update}),
    "compress_model": compress_model,
    "cosines": compute_cosines,
    "count_samples": count_samples,
    "describe_model": describe_model,
    "distill": distill_ensemble,
    "ensemble": build_ensemble,
    "evaluate": evaluate,
    "evaluate_client": with_own_training(evaluate_client, run_own_evaluation),
    "fisher": run_fisher,
    "git_re_basin": run_git_re_basin,
    "gradient": with_compression(compute_gradient, "gradient"),
    "init": initialize,
    "load_predictor": load_predictor,
    "local_steps": with_compression(run_local_steps, "gradient"),
    "local_update": _LOCAL_UPDATE,
    "local_update_bundle": repeat_for_clients(_LOCAL_UPDATE),
    "local_updates": run_local_updates,
    "mean_update": with_kept_output(run_mean_update, "mean_update", train_mean_update, MeanUpdate),
    "merge": merge_models,
    "average_personal": average_personal,
    "partition": describe_partition,
    "predict": predict,
    "predict_rows": predict_rows,
    "prepare": prepare,
    "range_test": run_range_test,
    "receive": receive,
    "record_example": record_example,
    "regmean": run_regmean,
    "regmean_plusplus": run_regmean_plusplus,
    "secure_keys": generate_keys,
    "secure_opening": reveal_shares,
    "secure_shares": share_secrets,
    "secure_sum": compute_secure_sum,
    "secure_update": run_masked_update,
    "send": with_compression(send, "gradient"),
    "share": train_shared_weights,
    "summarise": summarize_split,
    "trial": run_trial_with_folds,
    # The collective exchange, as one process replays it.
    "export": export_replica,
    "load": load_replica,
    "step": step_replica,
    **dict.fromkeys(("abort", "connect", "join", "measure_link", "reduce", "transfer", "verify"), do_nothing),
}


def run_kind(kind: str, inputs: Mapping[str, Tensors], params: Mapping[str, Json], context: Context) -> Outputs:
    """Run one work item.

    Args:
        kind: The operation's name in `KINDS`.
        inputs: Input values by name. They are not modified.
        params: The operation's parameters.
        context: The result of `Context.for_work` for this work item.
    Returns:
        Output values by name, and metrics.
    Raises:
        KindUnknown: There is no such operation. The operation's own errors pass through.
    """
    if kind not in KINDS:
        raise KindUnknown(kind, tuple(KINDS))
    return KINDS[kind](inputs, params, context)
