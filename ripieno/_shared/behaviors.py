"""The changes to what a run decides or computes, each with the behavior version that introduced it.

A stored run is read by feeding its journal to the core again, and its tensors are computed again from its work items.
It must therefore keep the behavior of the release that started it, whose version it records as `Spec.behavior`. Only
this module knows what a version means. Other code asks for a change by name:

    if behaviors.seeds_gradients_by_block(spec.behavior): ...
"""

from collections.abc import Callable
from typing import Final, TypeAlias

BEHAVIOR: Final = 8
"""The version of new runs, and the newest one that this code can read."""

FIRST_BEHAVIOR: Final = 1
"""The version of all runs that recorded none. It has none of the changes."""

UNSENT_BEHAVIOR: Final = 2
"""The version of a federated server that sends none to its sites."""

UNSENT_CHECK_BEHAVIOR: Final = 7
"""The latest version of an engine that sends none with a spec to the process that checks its task."""

Change: TypeAlias = Callable[[int], bool]
"""Return whether runs of a behavior version have the change."""


def _since(version: int) -> Change:
    return lambda behavior: behavior >= version


def _only(version: int) -> Change:
    return lambda behavior: behavior == version


# -- Version 2: all verbs ----------------------------------------------------------------------------------------------

measures_round_tails = _since(2)
"""Quorums get the time from meeting the quorum until the next round opens; see `Evidence.tails_s`."""

calls_step_hooks = _since(2)
"""The task's step hooks are checked and called, and work items carry the progress that hooks see."""

seeds_each_batch = _since(2)
"""Each batch has its own seed for random transforms, instead of drawing from the step's RNGs."""

runs_passes_on_workers = _since(2)
"""If only the workers have GPUs, the aggregator runs no forward or backward pass."""

labels_worker_devices = _since(2)
"""A GPU worker names its device when it joins, so one that names none computes on a CPU."""

omits_peft_base = _since(2)
"""The final model of a peft run refers to its base checkpoint instead of containing it."""

# -- Version 2: train --------------------------------------------------------------------------------------------------

exchanges_by_all_reduce = _since(2)
"""Workers can exchange gradients by an all-reduce, instead of only through the aggregator."""

spaces_gradient_statistics = _since(2)
"""The costly gradient statistics are computed at the quorum's `statistics_every`, instead of in every step."""

allows_rough_norms = _since(2)
"""The norms of single gradients may be less precise where they do not affect a step's size."""

seeds_gradients_by_block = _since(2)
"""A gradient's RNGs are seeded by its block of data instead of its work id."""

rejects_unsupported_deepspeed_keys = _since(2)
"""Validation rejects the keys of a DeepSpeed configuration that Ripieno does not support."""

checks_deepspeed_adam_mode = _since(2)
"""Validation rejects a DeepSpeed Adam that applies weight decay differently than `train.optimizer`."""

# -- Version 2: federate -----------------------------------------------------------------------------------------------

averages_clients_on_workers = _since(2)
"""Workers on other hosts upload only the mean of their simulated clients, if the rule needs no more."""

splits_server_state = _since(2)
"""The state of the server's optimizer and hooks is stored apart from the rule's, which clients receive."""

# -- Version 2: search -------------------------------------------------------------------------------------------------

enforces_partly_inactive_constraints = _since(2)
"""A constraint that names an inactive parameter still applies to its active ones, instead of counting as satisfied."""

keeps_parameter_groups = _since(2)
"""The spec's parameter groups also apply to a trial with another optimizer."""

defaults_to_supernet = _since(2)
"""AutoHAS at its defaults trains a supernet wherever the space allows one."""

widens_autohas_validation = _since(2)
"""If an AutoHAS update's validation samples do not yield the metric, it is repeated with twice as many."""

# -- Version 3: all verbs ----------------------------------------------------------------------------------------------

shuffles_by_key = _since(3)
"""The order of a large dataset is computed per index, instead of being stored whole."""

keeps_loss_scale = _since(3)
"""Local steps keep their float16 loss scale and halve it on overflow, instead of starting anew in each step."""

repeats_only_overflowed_pass = _since(3)
"""After a float16 overflow, only the batch's pass is repeated, instead of the whole work item."""

loads_batches_without_autocast = _since(3)
"""Batches are loaded and collated outside autocast."""

takes_float64_batches_whole = _since(3)
"""In `train`, a float64 batch without micro-batches is not rounded like an accumulated one."""

bypasses_backend_loss_scaler = _since(3)
"""In float16, a gang's backend is configured for float32, so that DeepSpeed adds no loss scaler of its own."""

recasts_fsdp_weights = _since(3)
"""Under FSDP with mixed precision, backward casts the weights again instead of keeping the casts of forward."""

records_model_interface = _since(3)
"""A model's description has the classes and columns of its data, which predictions and federated sites follow."""

aligns_head_classes = _since(3)
"""A Hugging Face model's classes are inferred for every kind of input, and its head is reordered to match them."""

evaluates_audio_unpadded = _since(3)
"""A Hugging Face model is evaluated on audio clips one by one, as in serving, instead of in padded batches."""

# -- Version 3: train --------------------------------------------------------------------------------------------------

grants_leases = _since(3)
"""The members of an all-reduce take many steps under one lease, instead of one step per request."""

deals_blocks_into_queues = _since(3)
"""Blocks of data are dealt into a queue per worker, instead of being taken or reserved at each request."""

schedules_by_planned_steps = _since(3)
"""A step advances the learning rate schedule by its share of a planned step, and never beyond the last one."""

counts_steps_by_batch_size = _since(3)
"""The steps of each global batch size are counted for the summary, also without an elastic batch."""

waits_for_retries = _since(3)
"""By default, a step or federated round waits for a batch or client whose previous result missed the quorum."""

skips_stalled_gradients = _since(3)
"""An all-reduce with backup workers gives up on a counted gradient whose backward pass stalls."""

decays_timeouts = _since(3)
"""The longest durations, from which an all-reduce derives its timeouts, decay with each step."""

grows_link_probes = _since(3)
"""A slow link is measured again with larger probes before its host is excluded, and hosts alternate who sends first."""

discounts_excluded_workers = _since(3)
"""A worker that is excluded from the all-reduce does not count toward `min_workers`."""

steps_single_gang_in_place = _since(3)
"""The only multi-process worker overwrites its optimizer's state instead of copying it."""

# -- Version 3: federate -----------------------------------------------------------------------------------------------

seeds_clients_by_round = _since(3)
"""A client's batches and dropout are seeded by its name and the round, instead of its work id."""

sends_progress_to_client_groups = _since(3)
"""A work item that trains a group of clients carries the training's progress too, as that of one client does."""

corrects_partial_participation = _since(3)
"""Clients are sampled with known inclusion probabilities, and weighted so that a round's mean is unbiased."""

keeps_personal_buffers = _since(3)
"""The buffers of personal layers stay with each client, instead of being shared."""

evaluates_personal_models = _since(3)
"""A run with personal parameters and without privacy evaluates its clients by default."""

matches_proxy_to_split = _since(3)
"""The proxy set follows its split's class distribution unless it is `balanced`, and missing classes are reported."""

detects_fitted_proxy = _since(3)
"""FedLAW does not calibrate γ on a proxy set that the model fits too well."""

vectorizes_only_float32 = _since(3)
"""Clients that train in reduced precision are not vectorized, since that pass would ignore the precision."""

# -- Version 3: search -------------------------------------------------------------------------------------------------

seeds_subnets_by_block = _since(3)
"""A gradient's subnet is sampled by its block of data instead of its work id, so that a retry is the same work."""

keeps_timing_supernet = _since(3)
"""A supernet's training is fitted to the GPU-seconds that remain, instead of to the times of its first gradients."""

keeps_autohas_warm_up = _since(3)
"""AutoHAS does not reset "young" weights before its first update."""

times_first_epoch_before_timeout = _since(3)
"""A Task's trial has no timeout until one of its own epochs has been timed."""

lifts_default_trial_limit = _since(3)
"""Without `trials`, a grid is searched in full and a budget is spent, instead of stopping at the default number."""

leaves_trials_unlimited = _since(3)
"""A function's or command's trial has no time limit but the spec's, instead of one derived from the longest trial."""

ranks_stopped_trials_with_finished = _since(3)
"""A stopped trial of a function or command ranks before a finished one that it beats, instead of after them all."""

awaits_stopping_trials = _since(3)
"""Without a pruner, no trial is placed by `trial_resources` while one that could be continued is stopping."""

updates_continued_config = _since(3)
"""A continued trial takes the configuration of its new segment."""

passes_last_report = _since(3)
"""A trial that continues without a checkpoint receives its last report."""

resets_losses_on_progress = _since(3)
"""A trial's count of lost workers starts again once the trial has made progress."""

explains_interrupted_trials = _since(3)
"""A trial that the end of the search interrupts records that as its cause."""

charges_stepless_trials = _since(3)
"""A trial that reported no step costs one, so that a budget of steps is spent eventually."""

formats_command_arguments = _since(3)
"""A command's values are formatted by `argument_style` and quoted for shell scripts, instead of passed verbatim."""

journals_search_configs = _since(3)
"""Sampled configurations are journaled, instead of being kept only in snapshots."""

requires_trial_majority = _only(3)
"""Without `max_failed_trials`, a search fails if most of its trials fail. Later versions need `fail_early` for that."""

# -- Version 3: merge and predict --------------------------------------------------------------------------------------

aligns_merge_sources = _since(3)
"""A merge of files gives all models the tensor names and the class order of its first source."""

copies_kept_columns_verbatim = _since(3)
"""The input columns that a prediction keeps are copied as they are written, instead of with inferred types."""

predicts_from_row_texts = _since(3)
"""A Hugging Face prediction reads each row's texts: it quotes answers from them, and continues prompts from files."""

# -- Version 4 ---------------------------------------------------------------------------------------------------------

checks_fedlaw_by_loss = _since(4)
"""FedLAW's guard is one held-out check of the task's loss, instead of safeguards that read the metric `accuracy`."""

detects_shifted_proxy = _since(4)
"""The first round of a simulation tests whether the proxy set comes from the distribution of the clients' data."""

measures_targets_on_test_split = _since(4)
"""If a server in a federated grid search trains on a proxy set, the curves and rounds to target use the test split."""

honors_message_weights = _since(4)
"""An assistant's chat message with the weight 0 is context only, and is not learned."""

extends_connect_timeouts = _since(4)
"""Forming a process group may take a multiple of the longest time so far, and twice as long after each failure."""

slices_packed_weights = _since(4)
"""AutoHAS slices each block of a packed weight, such as a gate, by itself, and rejects a layer that hides them."""

separates_trial_outputs = _since(4)
"""A command's trial is given its own folder as Hydra's output folder, and the files that it overwrites are recorded."""

saves_supernet_on_drain = _since(4)
"""A drain notice also snapshots the replicas of a supernet search's all-reduce."""

seeds_objective_import = _since(4)
"""An objective's module is imported with the run's seed, so that all workers draw the same data."""

bundles_clients = _since(4)
"""By default, a work item trains several simulated clients where that is faster. Their weights are the same."""

calls_fit_client = _since(4)
"""A task's method `fit_client` replaces the local training of its federated clients."""

follows_optuna_sequence = _since(4)
"""An Optuna objective gets Optuna's own NSGA-II and median pruner, and one sampler for consecutive trials."""

# -- Version 5 ---------------------------------------------------------------------------------------------------------

observes_weight_casts = _since(5)
"""Under FSDP with mixed precision, autocast casts a weight for each use, and no function mode surrounds the task."""

outlasts_failed_replacements = _since(5)
"""A command's nodes learn whether they join ranks that already train, and whether the script needs rank 0."""

forgets_first_step_time = _since(5)
"""The stall limit leaves out a long first step, which may have compiled the model, once there is a second."""

restarts_after_any_lost_rank = _since(5)
"""A script's error soon after the loss of any rank restarts it, and not only after the loss of rank 0."""

evaluates_equal_weights = _since(5)
"""A merge also evaluates its sources with equal weights, as a baseline for its result."""

builds_soup_like_best_source = _since(5)
"""A greedy soup gets the model arguments of the best source, with which it starts, instead of the first source's."""

checks_autohas_against_chance = _since(5)
"""AutoHAS ends with a test of whether its supernet or its short runs score better than chance."""

counts_subnet_flops_once = _since(5)
"""A worker counts the FLOPs of a supernet's architecture once, instead of for each reward."""

escapes_predicted_formulas = _since(5)
"""In a prediction's CSV file, text that a spreadsheet would evaluate gets a leading apostrophe."""

keeps_leading_spaces = _since(5)
"""The CSV cells that a prediction copies keep their leading spaces, also without quotes."""

adds_class_columns_for_logits = _since(5)
"""A classifier that returns `logits` in a mapping or an object gets the predicted columns of any other classifier."""

compares_classes_by_logits = _since(5)
"""A merge of such classifiers computes their accuracy by class and their negative flips."""

records_proxy_use_of_trials = _since(5)
"""A federated trial counts the rounds in which its server trained, and reports FedLAW's γ and λ to its table."""

gives_flower_true_partitions = _since(5)
"""The Flower client that provides the initial parameters gets the run's number of partitions, instead of 1."""

isolates_flower_trials = _since(5)
"""Each trial over a Flower app has its own process and working directory, and its files are in its checkpoints."""

counts_trained_clients = _since(5)
"""A federation whose clients train themselves records which of them have ever contributed an update."""

# -- Version 6 ---------------------------------------------------------------------------------------------------------

runs_flower_clients_on_workers = _since(6)
"""Each message of a Flower project is a work item, its server has an aggregator, and the run has its own `run_id`."""

logs_reported_curves = _since(6)
"""The workers of a search log every report of a function or command, and MLflow's curves come from those records."""

keeps_padding_rows = _since(6)
"""`federate.together` trains a model with a padded embedding one client after another, so that row stays fixed."""

confirms_objectives = _since(6)
"""A function's or command's search follows `search.confirm`, which is off by default. Before, it stored a Task's."""

allows_rough_mean_norm = _since(6)
"""The aggregator's norm of the mean gradient may be less precise too, where it does not affect a step's size."""

# -- Version 7: all verbs ----------------------------------------------------------------------------------------------

compares_classes_of_splits = _since(7)
"""Loading a split fails if its class names contradict those of another split, or those of its own parts."""

converts_served_floats = _since(7)
"""A model in MLflow converts an array or table of numbers to its own float type, instead of requiring that type."""

keeps_secrets_from_backups = _since(7)
"""A backup lacks the source files that Git ignores, and the secrets in the spec's command, variables and URIs."""

evaluates_without_cache = _since(7)
"""A Hugging Face model keeps no cache of keys and values in a pass without gradients, except to generate text."""

# -- Version 7: train --------------------------------------------------------------------------------------------------

follows_moving_stragglers = _since(7)
"""If delays last, `dynamic` takes the first gradients instead of naming the slow workers, and decides again at once."""

omits_unused_variance = _since(7)
"""A step with one gradient is not compared with the previous step if `dynamic` decides by the timings alone."""

follows_speed_jumps = _since(7)
"""`train.balance` adopts a jump of a worker's speed within a few steps."""

takes_over_early = _since(7)
"""With `train.balance`, workers that are done compute the batches of a late one if that is faster than waiting."""

pins_repeated_passes = _since(7)
"""A step that is repeated from the log asks for its original pass sizes, even if its batches were not divided."""

spares_blocks_of_adapted_workers = _since(7)
"""A gradient that fails while its worker turns to smaller passes, or stops overlapping, is not its batch's fault."""

# -- Version 7: federate -----------------------------------------------------------------------------------------------

learns_server_step_by_default = _since(7)
"""A federation that names no aggregation rule uses `learned_step`, instead of `fedlaw`."""

# -- Version 7: search -------------------------------------------------------------------------------------------------

finishes_from_supernet = _since(7)
"""By default, the finalists of a supernet search over sizes continue the shared training."""

samples_near_cost_limit = _since(7)
"""Without `retrain: true`, a supernet search samples only architectures near its cost limit."""

proposes_with_tpe = _since(7)
"""A search that names no method uses ASHA with TPE, instead of ASHA with uniform samples."""

reuses_built_subnets = _since(7)
"""A worker keeps the modules of a supernet's recent architectures, instead of calling `Task.model` for each step."""

# -- Version 7: merge --------------------------------------------------------------------------------------------------

decides_output_kind = _since(7)
"""`predict`, ensembles and a model's description find out what the model returns, instead of assuming logits."""

# -- Version 8: held-out data ------------------------------------------------------------------------------------------

keeps_samples_held_out = _since(8)
"""`Task.data` has a seed of its own, and the metrics leave out the proxy set and splits that repeat the training."""

averages_personal_tensors = _since(8)
"""A federation's final model has the mean of the clients' personal tensors, and only that model is evaluated."""

# -- Version 8: tasks and their data -----------------------------------------------------------------------------------

follows_lightning_settings = _since(8)
"""A Lightning task's loader and `configure_optimizers` give the order of samples, and what the spec leaves open."""

calls_hooks_by_position = _since(8)
"""A method with a hook's name and number of arguments is called, whatever the names of the arguments."""

requires_declared_encoding = _since(8)
"""A text file is UTF-8 unless its reader gets an `encoding`, instead of Windows-1252 or what its first bytes say."""

rejects_long_shards = _since(8)
"""`Shards` raises for a shard with more samples than declared, unless it is asked to truncate."""

rejects_garbled_chats = _since(8)
"""A conversation is an error if its template writes Python values, or if a turn that is not learned has a weight."""

# -- Version 8: search and merge ---------------------------------------------------------------------------------------

finishes_leading_trial = _since(8)
"""Successive halving trains its leader to the last rung, however few trials there are."""

averages_searched_seeds = _since(8)
"""Trials that differ only in a seed are ranked by their mean score."""

delivers_better_trial = _since(8)
"""A search delivers the chosen configuration's finished trial if that is clearly better than its retrained models."""

fails_arbitrary_choice = _since(8)
"""An AutoHAS search fails if the scores that guided it were no better than chance."""

refuses_shared_flower_files = _since(8)
"""A comparison fails if several of its trials write one file."""

converts_merge_sources = _since(8)
"""Before weights are merged, sources with other model arguments are converted to the merged model's."""

# -- Version 8: predictions --------------------------------------------------------------------------------------------

restores_target_units = _since(8)
"""Predictions of a table's model have the units of its last column, and are refused if they would skip a transform."""

# -- Version 8: secrets ------------------------------------------------------------------------------------------------

refers_to_secrets = _since(8)
"""A secret among the arguments of user code is refused, and a run's spec, journal and queue entry lack all others."""
