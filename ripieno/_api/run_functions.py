"""The Python equivalents of the commands. Each imports its dependencies when it is called."""

from __future__ import annotations

import json
import random
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ripieno.orchestrator.runs.lifecycle.garbage_collection import collect_rarely
from ripieno.orchestrator.runs.location.entry_points import PYTHON_RESUME, PYTHON_RUN, Call, delegate

if TYPE_CHECKING:
    from torch import nn

    from ripieno.orchestrator.records.run_status import Run
    from ripieno.orchestrator.records.summary.run_outcome_types import Outcome, ReplayResult
    from ripieno.orchestrator.runs.preflight.validate_spec import SpecInput
    from ripieno.orchestrator.runs.simulation import SimulationResult
    from ripieno.orchestrator.runtime.user_code.callback_api import Callback
    from ripieno.orchestrator.spec import Spec

STATE = "runs"
"""The default state folder."""


@contextmanager
def _preserve_process_state() -> Iterator[None]:
    """Restore the process's environment, RNG state, thread count and determinism settings after a call.

    Raises:
        NotGuarded: The call was made while a worker imported the task or the main module.
    """
    import multiprocessing

    from ripieno.orchestrator.cli.log_config import log_unless_configured
    from ripieno.orchestrator.errors import NotGuarded
    from ripieno.orchestrator.runtime.environment.environment_activation import deactivate_afterwards
    from ripieno.orchestrator.runtime.user_code.import_path import track_added_folders
    from ripieno.orchestrator.supported_platforms import require_linux

    require_linux("executing a run")
    tasks = sys.modules.get("ripieno.trainers.tasks.class_import_by_name")  # importing it would import torch
    spawned = getattr(multiprocessing.current_process(), "_inheriting", False)
    objective = sys.modules.get("ripieno.orchestrator.search.trials.objective_loading")
    if (
        module := (objective and "".join(objective.loading))
        or (tasks and tasks.get_importing_module())
        or ("the main module" if spawned else "")
    ):
        raise NotGuarded(module)
    rng_state = random.getstate()  # Ray consumes the global RNG
    if determinism := sys.modules.get("ripieno.trainers.determinism"):
        determinism.forget_saved_determinism()
    try:
        with track_added_folders(), deactivate_afterwards(), log_unless_configured():
            yield
    finally:
        random.setstate(rng_state)
        if determinism := sys.modules.get("ripieno.trainers.determinism"):
            determinism.restore_determinism()


@_preserve_process_state()
@collect_rarely()
def run(
    spec: Spec | Mapping[str, Any] | Path | str,
    *,
    ray_address: str | None = None,
    debug: bool = False,
    callbacks: Sequence[Callback] = (),
) -> Outcome:
    """Run a spec to completion.

    In a submitted script, or in a Ray job that names a controller, the run takes its turn in that controller's queue.

    Args:
        spec: A `Spec`, a mapping, or the path of a YAML or JSON file. In a mapping, `task` may be the class
            itself. A class of this script or notebook can also be named as `__main__:Class`.
        ray_address: host:port of a Ray cluster, or "local" for this machine. Default: the cluster that the script is
            connected to. Without one, Ray is started on this machine, with a warning if `RAY_ADDRESS` is set.
        debug: Run in this process without Ray. `breakpoint()` stops in your code, and its first exception is raised.
        callbacks: Called after those that the spec names. A resumed run has only the spec's.

    Returns:
        The run's outcome, with its final metrics.

    Raises:
        SpecInvalid: The spec is invalid; lists every problem. Nothing was started.
        Refused: The controller does not admit the run.
        RunFailed: The run was cancelled in the controller's queue.
        NotGuarded: The call is at module level, outside `if __name__ == "__main__":`.

    Example:
        Train the class in the example of `Task`:

        ```python
        import ripieno

        if __name__ == "__main__":
            train = {"workers": 2, "epochs": 3, "optimizer": {"name": "adamw", "lr": 0.01}}
            outcome = ripieno.run({"task": "task:Digits", "train": train})
            print(outcome.metrics["test_accuracy"])
        ```
    """
    from ripieno.orchestrator.runs.from_python.notebook_task import store_main_tasks
    from ripieno.orchestrator.runs.from_python.script_calls import describe_call
    from ripieno.orchestrator.runtime.user_code.kept_code import freeze_code

    for callback in callbacks:
        from ripieno.orchestrator.runtime.user_code.callback_loading import require_callback

        require_callback(callback)
    call = describe_call(PYTHON_RUN, ray_address, debug=debug)
    # A run that a callback starts has its own entry point.
    with delegate(None), store_main_tasks(spec) as importable, freeze_code():
        return _debug(call, importable, callbacks) if debug else _start(call, importable, callbacks)


def _start(call: Call, spec: SpecInput, callbacks: Sequence[Callback]) -> Outcome:
    from ripieno.orchestrator.runs.location.decision import choose_location
    from ripieno.orchestrator.runs.preflight import check
    from ripieno.orchestrator.runs.preflight.check_cluster_capacity import make_capacity_check
    from ripieno.orchestrator.runs.preflight.locate_spec import locate_spec
    from ripieno.orchestrator.runtime.workers.ray_prestart import Prestart

    if (location := choose_location(call)).controller.value:
        from ripieno.orchestrator.runs.from_python.script_runs import run_attached

        return run_attached(spec, call, location, callbacks)
    source, location = locate_spec(call, spec)
    location.warn()
    with Prestart(location.cluster.value) as prestart:
        checked_spec = check(source, (), make_capacity_check(prestart), prestart.begin, prestart)
        from ripieno.orchestrator.runs.lifecycle.start_and_resume import launch_run

        return launch_run(checked_spec, prestart, callbacks=callbacks)


def _debug(call: Call, spec: SpecInput, callbacks: Sequence[Callback]) -> Outcome:
    from ripieno.orchestrator.runs.lifecycle.debug_run import UserCodeRaised, check_for_debugging, debug_run
    from ripieno.orchestrator.runs.preflight.locate_spec import locate_spec

    source, location = locate_spec(call, spec)
    try:
        return debug_run(check_for_debugging(source), location, callbacks=callbacks)
    except UserCodeRaised as raised:
        error = raised.__cause__ or raised
    raise error


@_preserve_process_state()
@collect_rarely()
def resume(
    run: str,
    *,
    resources: Mapping[str, Any] | None = None,
    overrides: Sequence[str] = (),
    state: Path | str = STATE,
    ray_address: str | None = None,
) -> Outcome:
    """Resume an interrupted, crashed or failed run. A finished run just returns its outcome.

    Args:
        run: The run's ID, a unique prefix of it, or "last".
        resources: A new `resources` section. By default, the run keeps its own.
        overrides: As for `ripieno resume --set`, such as `["evaluation_batch_size=8"]` or
            `["allow_changed_data=true"]`.
        state: The state folder. By default, folders in which you started runs from the command line are searched too.
        ray_address: As for `run`.

    Returns:
        The run's outcome.

    Raises:
        SpecInvalid: `resources` or an override is invalid.
        NoSuchRun: No run matches.
        JournalHeld: The run is still running.
        JournalDamaged: The run's journal is corrupt.
        DataChanged: The task's data have changed since the run read them.
        NoPlace: The cluster cannot fit the run.
        NotGuarded: As for `run`.
    """
    from ripieno.orchestrator.engine.storage.run_lookup import find_run_anywhere
    from ripieno.orchestrator.engine.storage.uris import require_path
    from ripieno.orchestrator.records.stored_run_reader import read_run
    from ripieno.orchestrator.runs.from_python.script_calls import describe_call
    from ripieno.orchestrator.runs.lifecycle.start_and_resume import resume_run
    from ripieno.orchestrator.runs.location.decision import choose_location
    from ripieno.orchestrator.runs.preflight.resume_overrides import override_resources
    from ripieno.orchestrator.runtime.workers.ray_prestart import Prestart

    before = read_run(find_run_anywhere(run, require_path("state", state)))
    section = [] if resources is None else [f"resources={json.dumps(dict(resources))}"]
    resumed_spec = override_resources(before.spec, [*section, *overrides])
    location = choose_location(describe_call(PYTHON_RESUME, ray_address))
    location.warn()
    if location.controller.value:
        from ripieno.orchestrator.runs.from_python.script_runs import resume_attached

        return resume_attached(before._replace(spec=resumed_spec), location)
    with Prestart(location.cluster.value) as prestart:
        return resume_run(before._replace(spec=resumed_spec), prestart)


@_preserve_process_state()
def replay(run: str, *, state: Path | str = STATE) -> ReplayResult:
    """Recompute a run, or all stages of a chain, from its journal in this process.

    Args:
        run: The run's ID, a unique prefix of it, or "last".
        state: As for `resume`.

    Returns:
        A report. `same` is true if every decision and the final weights were reproduced; `weights_sha256` identifies
        those weights.

    Raises:
        NoSuchRun: No run matches.
        JournalDamaged: The journal's start was deleted (`keep_journal: since_snapshot`), or its end is lost.
        NotGuarded: As for `run`.

    Example:
        ```python
        import ripieno

        if __name__ == "__main__":
            result = ripieno.replay("last")
            print(result.same, result.weights_sha256)
        ```
    """
    from ripieno.orchestrator.engine.storage.run_lookup import find_run_anywhere
    from ripieno.orchestrator.engine.storage.uris import require_path
    from ripieno.orchestrator.runs.replay.weight_verification import replay_all

    return replay_all(find_run_anywhere(run, require_path("state", state)))


@_preserve_process_state()
def load(run: str, *, state: Path | str = STATE, client: int | str | None = None) -> nn.Module:
    """Load a run's trained model.

    Args:
        run: The run's ID, a unique prefix of it, or "last".
        state: As for `resume`.
        client: In a federation with `personal` tensors, the client whose model to load.

    Returns:
        The module that the task builds, with the trained weights, on the CPU and in evaluation mode.

    Raises:
        NoSuchRun: No run matches.
        SourceMissing: The run has no model, or none for this client.

    Example:
        Classify images with the model that the example of `run` has trained:

        ```python
        import ripieno
        from ripieno.data import digits
        from torch.utils.data import DataLoader

        model = ripieno.load("last")
        images, labels = next(iter(DataLoader(digits(ripieno.Split.TEST), batch_size=100)))
        predicted = model(images).argmax(dim=1)
        ```
    """
    from ripieno.orchestrator.engine.storage.uris import require_path
    from ripieno.orchestrator.runs.replay.model_export import load as built

    return built(run, require_path("state", state), client)


def runs(*, state: Path | str = STATE) -> list[Run]:
    """List the runs of a state folder. Takes milliseconds per run, and imports neither torch nor Ray.

    Args:
        state: The state folder.

    Returns:
        The runs, newest first, each with its name, verb, status, metrics, folder and outcome.
    """
    from ripieno.orchestrator.engine.storage.uris import require_path
    from ripieno.orchestrator.records.run_status import list_all_runs

    return list_all_runs(require_path("state", state))


@_preserve_process_state()
def simulate(
    spec: Spec | Mapping[str, Any] | Path | str, *, workers: int | None = None, **assumed: Any
) -> SimulationResult:
    """Simulate a `train` spec on virtual workers, once for each quorum.

    Args:
        spec: As for `run`.
        workers: Number of workers. By default, the spec's.
        **assumed: Fields of `ripieno.typing.Assumptions`. Either `latency`, such as "pareto:1.5", or `trace`,
            the folder of a run, is required.

    Returns:
        The rows that `ripieno simulate` prints.

    Raises:
        SpecInvalid: The spec is invalid.
        CannotSimulate: The spec or the assumptions cannot be simulated.
        RunFailed: The task raised an exception.
    """
    from ripieno.orchestrator.runs.preflight import check
    from ripieno.orchestrator.runs.simulation import Assumptions, simulate_quorums

    return simulate_quorums(check(spec), Assumptions(**assumed), workers=workers)
