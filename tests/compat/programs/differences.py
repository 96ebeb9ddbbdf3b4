"""The old programs that fail with the current code on purpose.

A difference that corrects no wrong result is a break: fix the code instead of listing it here.
"""

from typing import NamedTuple


class Difference(NamedTuple):
    """`program` is a pattern for "RELEASE ID", and `failure` one for the program's failure. Both must be found."""

    program: str
    failure: str
    why: str


CORRECTIONS = (
    Difference(
        "test_equal_workers_answer_all_at_once|test_with_equal_workers_every_quorum_waits",
        r"assert 30\.\d+ == 30",
        "`simulate` left out the cost of coordination, so it promised times that no run reaches.",
    ),
    Difference(
        "test_simulate.py::.*three_times_faster",
        r"assert \(3 \* 3\.\d+\) < 9\.",
        "A long batch could be discarded each time, and never be trained on. Waiting for its retry takes time.",
    ),
    Difference(
        '(5b17cb43|5829c4c8) .*"epochs": 9, "method": {"autohas": {"trainings": 2}}',
        "is too small to both search and train",
        "The check passed a budget with which the run then failed, with the same message.",
    ),
    Difference(
        "06598dc .*test_what_needs_classes_is_refused_where_there_are_none",
        r"Measured\.loss\(\) raises",
        "The check passed a task whose loss raises an exception on its own data, so its run failed later.",
    ),
    Difference(
        '"clients_per_round": 6, .*{"krum": {"byzantine": 3}}',
        "krum needs 9 clients",
        "The rule could not tolerate as many faulty clients as the spec asked for.",
    ),
    Difference(
        "test_shard(s|ed_dataset).py::",
        "truncate=True|'failed' == 'interrupted'",
        "`Shards` dropped the rest of a long shard without being asked to.",
    ),
    Difference(
        "test_parameters_that_configure_optimizers_leaves_out_are_named",
        r"'layers\.1\.weight' in|configure_optimizers cannot be followed",
        "Parameters that a LightningModule leaves out of its optimizer were trained, with a warning.",
    ),
    Difference(
        "test_methods_of_older_tasks_are_not_called|test_own_client_training.py::test_defaults_follow_the_task",
        "cannot be called as this hook",
        "A hook with other arguments was skipped, so the model was trained without it.",
    ),
    Difference(
        "test_content_may_be_a_list_or_null_in_some_turns",
        "writes the Python value",
        "A model learned a list or None in Python's notation as its text.",
    ),
    Difference(
        "test_rebatch.py::.*(the_plain_scripts|budget|bounds_the_shapes|after_left_padding)",
        r"the loss is not checked|or not True|assert \(\{5\} == \{5\}",
        "`rebatch` moved the samples of an unchecked loss, which changed the gradient of one with class weights.",
    ),
    Difference(
        "(?i)supernet|autohas",
        "'ripieno.above_chance': 'false'|the choice is arbitrary",
        "An AutoHAS search whose scores were no better than chance delivered its choice as a success.",
    ),
    Difference(
        "test_overlap_between_server_and_client_samples|test_samples_of_the_server_that_are_its_clients_too",
        "too many values to unpack",
        "Only the proxy set was compared with the training split, so a test split that overlaps it was scored.",
    ),
    Difference(
        "",
        "so they would overrate the model",
        "A model was scored or ranked on samples that it had been trained on.",
    ),
    Difference(
        "test_sites.py::test_a_site_that_cannot_join",
        "assert 2 == 1|--trust-server",
        "A site that joined without an accepted spec let the server recover its records.",
    ),
)
"""Each with the wrong result that it corrects."""

NOT_PROMISED = (
    Difference(
        "(06598dc|f0f68e89) .*test_a_disk_that_takes_no_checkpoint",
        "has no attribute 'observe'",
        "It implements the engine's internal observer.",
    ),
    Difference(
        "test_a_proxy_is_balanced_and_the_same_in_every_process",
        "'Context' object has no attribute 'balanced'",
        "It calls a method that `test_public_surface.py` lists as removed. `draw_proxy` returns its indices.",
    ),
    Difference(
        "f0f68e89 .*test_it_is_not_begun_for_a_spec_that_is_wrong",
        "unexpected keyword argument 'meanwhile'",
        "It passes an internal hook to a doorway.",
    ),
    Difference(
        "06598dc .*test_a_resumed_run_keeps_what_the_uninterrupted_one_would",
        "No such file or directory: .*checkpoints",
        "It counts the engine's internal events until the first checkpoint.",
    ),
    Difference(
        "06598dc .*test_a_table_and_a_picture_and_no_run",
        "assert 'modelled' in",
        "It looks for a word of a message.",
    ),
    Difference(
        "f0f68e89 .*test_without_test_data_there_is_a_model",
        "Extra items in the left set:\nE +'loss'\n",
        "It requires the absence of a metric, which 06598dc had and which is back.",
    ),
    Difference(
        "5b17cb43 .*test_(options_that_conflict_with_client_ev|options_that_would_skip_a_hook|clip_value_is_rejected)",
        "DID NOT RAISE SpecInvalid",
        "It expects the refusal of options that now work together.",
    ),
    Difference(
        r"5b17cb43 .*test_a_bad_spec_is_rejected_by_key\[search0-",
        r"\('search', 'epochs'\) != \('search', 'method'\)",
        "It expects the refusal of pbt for a function, which now works once it has a length.",
    ),
    Difference(
        r"5b17cb43 .*test_a_bad_spec_is_rejected_by_key\[search3-",
        "DID NOT RAISE SpecInvalid",
        "It expects the refusal of `confirm` for a function, which now works.",
    ),
    Difference(
        "5b17cb43 .*test_unsupported_platforms.py::.*(darwin|an_import_raises)",
        "(not enough|too many) values to unpack|_scproxy",
        "It expects the refusal of macOS, where the client now works.",
    ),
    Difference(
        "5829c4c8 .*test_a_setting_that_cannot_apply_is_rejected_by_name.*'median'",
        "DID NOT RAISE SpecInvalid",
        "It expects the refusal of a spec that 5b17cb43 ran.",
    ),
    Difference(
        r"5829c4c8 .*test_wandb_sweep.py::test_an_unsupported_key_is_rejected_by_name\[changes[0245]-",
        "DID NOT RAISE SpecInvalid",
        "It expects the refusal of a sweep's entity, target and argument macros, which now work.",
    ),
    Difference(
        "5829c4c8 .*test_wandb_sweep.py::test_a_sweep_becomes_a_search_over_its_program",
        r"'choice': \[True\]}} != .*'choice': \['True'\]",
        "It reads a sweep's translation, in which booleans were text. The program still gets --augment=True.",
    ),
    Difference(
        r"test_python_snippet\[docs/pages/flower",
        "No module named 'flwr'",
        "It needs Flower, which is installed apart from the other packages.",
    ),
    Difference(
        "test_own_client_training.py::",
        "'learned_step' == 'fedlaw'",
        "It reads the name of the default aggregation rule. `aggregation: fedlaw` keeps that rule.",
    ),
    Difference(
        r"test_(step_hooks|autohas_chance_and_cost|search_steering)\.py::",
        "behavior",
        "It sets the key `behavior`, which only Ripieno wrote, to get an earlier release's rules.",
    ),
)
"""Tests that were extracted as public, but rely on internals, on wording, or on a feature's absence."""

DIFFERENCES = (*CORRECTIONS, *NOT_PROMISED)
