"""The names under which fields of the state are stored in snapshots, where they differ from those in the code.

Snapshots of earlier releases must load, so a renamed field keeps its stored name. A struct opts in with
`rename=STORED_NAMES`.
"""

STORED_NAMES = {
    "aggregating": "combining",
    "all_at_once": "together",
    "best_found_at": "better",
    "diagnostics": "looks",
    "empty_versions": "wasted",
    "excluded": "left_out",
    "failed_sites": "resting",
    "failing_sites": "failing",
    "in_flight": "out",
    "last_worker": "homes",
    "metric_error": "lacks",
    "min_score": "least",
    "num_candidates": "wanted",
    "num_evaluated": "judged",
    "num_predicted": "predicted",
    "num_sampled": "asks",
    "num_stopped_early": "early",
    "num_work_items": "works",
    "outputs": "seen",
    "pending": "todo",
    "personal": "own",
    "private_steps": "exposed",
    "prune_above": "most",
    "requested": "asked",
    "saved_ids": "spared",
    "stage_outputs": "told",
    "steps_skipped": "passed_by",
    "subsampled": "drawn",
    "to_retry": "again",
    "unlogged": "untold",
    "unusable": "unfit",
}
