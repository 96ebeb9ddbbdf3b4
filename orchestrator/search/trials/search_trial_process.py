"""`python -m …search_trial_process ADDRESS`: the child of a worker in which an objective function runs."""

from ripieno._shared.code_importer import follow_import_path
from ripieno.cluster.child_process_entry_points import fork_by_default
from ripieno.cluster.connected_command import connect_to_parent
from ripieno.orchestrator.runtime.workers.output_capture import attach_to_run
from ripieno.orchestrator.runtime.workers.trial_forking import finish_fork
from ripieno.orchestrator.search.trials.objective_function_runner import serve


def main() -> None:
    follow_import_path()
    fork_by_default()
    attach_to_run()
    serve(connect_to_parent())


def run_in_fork() -> None:
    """Act as `main` in a fork of the worker's fork server."""
    try:
        main()
    finally:
        finish_fork()


if __name__ == "__main__":
    main()
