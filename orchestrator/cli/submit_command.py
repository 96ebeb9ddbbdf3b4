"""`ripieno submit`."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import signal
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from ripieno.orchestrator.cli.external_program_arguments import (
    ARGUMENTS,
    Cpus,
    Gpus,
    Nodes,
    NoRankVariables,
    Processes,
    Ray,
    Retries,
    make_command_overrides,
)
from ripieno.orchestrator.cli.interrupt_handling import INTERRUPTED, end_command
from ripieno.orchestrator.cli.shared_options import Name, Overrides, StateOfRun
from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.runs.location.entry_points import SUBMIT, Call, delegate
from ripieno.orchestrator.runtime.user_code.import_path import add_import_paths
from ripieno.orchestrator.supported_platforms import require_linux

if TYPE_CHECKING:
    from ripieno.orchestrator.runs.client.controller_client import Client
    from ripieno.orchestrator.runs.client.submission import Draft
    from ripieno.orchestrator.spec import Spec

Specs = Annotated[
    list[Path] | None,
    typer.Argument(
        metavar="SPEC",
        help="One or more spec files, YAML or JSON, or folders of Flower projects. To run a program instead, write -- "
        "followed by its command line.",
    ),
]
After = Annotated[
    list[str] | None,
    typer.Option(
        "--after", metavar="RUN", help="Start only when this run is done. Adds to schedule.after. Repeatable."
    ),
]
Local = Annotated[
    bool,
    typer.Option(
        "--local",
        help="Start a temporary controller, for this machine or the Ray cluster at RAY_ADDRESS. Ctrl-C saves the runs, "
        "and the same command continues them.",
    ),
]


def submit(
    context: typer.Context,
    spec: Specs = None,
    overrides: Overrides = None,
    name: Name = None,
    after: After = None,
    local: Local = False,
    state: StateOfRun = None,
    detach: Annotated[bool, typer.Option("--detach", help="Print each run's name and return without waiting.")] = False,
    priority: Annotated[
        int | None,
        typer.Option(
            "--priority",
            metavar="NUMBER",
            help="Priority in the queue; a run with a higher priority starts first. Overrides schedule.priority.",
        ),
    ] = None,
    no_requeue: Annotated[
        bool,
        typer.Option(
            "--no-requeue", help="After a preemption, fail instead of starting again. Sets schedule.requeue to false."
        ),
    ] = False,
    resumes: Annotated[
        bool,
        typer.Option(
            "--resumes",
            help="Declare that the command saves a checkpoint on SIGTERM and continues from it. Sets command.resumes.",
        ),
    ] = False,
    nodes: Nodes = None,
    gpus: Gpus = None,
    cpus: Cpus = None,
    processes: Processes = None,
    retries: Retries = None,
    no_rank_variables: NoRankVariables = False,
    ray: Ray = False,
    no_local_checks: Annotated[
        bool,
        typer.Option(
            "--no-local-checks",
            help="Skip checking the task and its data on this machine. They are still checked on the cluster.",
        ),
    ] = False,
) -> None:
    """Queue specs or a command with the controller, and watch them.

    The runs of several specs are named NAME-FILE. To use the model of train.yaml in another spec, write run:train.
    """
    files = spec or []
    _require_compatible_options(context, files, local=local, detach=detach)
    if resumes and not context.meta.get(ARGUMENTS):
        raise typer.BadParameter(
            "--resumes needs a command after --. In a spec, set command.resumes. Tasks always resume."
        )
    overrides = [
        *make_command_overrides(
            context, next(iter(files), None), nodes, gpus, cpus, processes, retries, no_rank_variables, is_ray_job=ray
        ),
        *([] if priority is None else [f"schedule.priority={priority}"]),
        *(["schedule.requeue=false"] if no_requeue else []),
        *(["command.resumes=true"] if resumes else []),
        *(overrides or ()),
        *([] if state is None else [f"state={json.dumps(str(state))}"]),
    ]
    from ripieno.orchestrator.runs.lifecycle.garbage_collection import collect_rarely

    context.with_resource(collect_rarely())
    from ripieno.orchestrator.runs.client.controller_client import Client
    from ripieno.orchestrator.runs.client.submission import draft_runs, label_files

    folders = {file.resolve() if file.is_dir() else file.absolute().parent for file in files}
    add_import_paths(Path.cwd(), *(folders if len(folders) == 1 else ()))
    specs = label_files(files) or {"": {}}
    drafts = draft_runs(specs, name or "r", overrides, after or ())
    state = _find_common_state(drafts)

    def queue_runs(client: Client, name: str | None) -> list[str]:
        with delegate(Call(SUBMIT)):
            return client.submit_all(
                specs, name=name, overrides=overrides, local_checks=not no_local_checks, after=after or ()
            )

    if local:
        raise typer.Exit(_submit_locally(queue_runs, drafts, state, name))
    client = Client(state)
    runs = queue_runs(client, name)
    for run, draft in zip(runs, drafts, strict=True):
        if notice := _describe_preemption(run, draft.spec):
            print(notice, file=sys.stderr)
    if detach:
        print(*runs, sep="\n")
        return
    from ripieno.orchestrator.cli.watch_command import watch_runs

    try:
        watch_runs(client, runs, state)
    except typer.Exit as ended:
        if ended.exit_code:
            _name_left_out_files(client, runs, state)
        raise


def _name_left_out_files(client: Client, runs: Sequence[str], state: Path) -> None:
    """Say which of the files that failed runs have missed are on this machine, but were not uploaded."""
    from ripieno.orchestrator.runs.client.credentials_file import is_remote
    from ripieno.orchestrator.runs.client.left_out_files import find_left_out

    for run in client.describe(runs) if is_remote(state) else ():
        error = run.outcome.reason if run.outcome else run.why
        for name in find_left_out(error, Path.cwd()) if run.status == "failed" else ():
            print(
                f"{name} was not uploaded, because Git ignores it, or it is hidden or generated. Run `git add -f "
                f"{shlex.quote(name)}`, and submit again with --name {run.run}. Pass secrets by environment.secrets.",
                file=sys.stderr,
            )


def _describe_preemption(run: str, spec: Spec) -> str:
    """Say what a preemption would cost a run, and how to avoid that. Return "" if it cannot be preempted."""
    from ripieno.orchestrator.runs.verb_registry import build_profile

    if not spec.schedule.preemptible:
        return ""
    profile = build_profile(spec, with_processes=False)
    outcome = "loses" if spec.schedule.requeue else "fails and loses"
    return f"note: if {run} is preempted, it {outcome} {profile.loses}" + (profile.remedy and f". {profile.remedy}.")


def _require_compatible_options(context: typer.Context, files: Sequence[Path], *, local: bool, detach: bool) -> None:
    for file in files[1:]:
        if re.match(r"[\w.]+=", str(file)) and not file.exists():
            raise typer.BadParameter(f"{file} is not a spec file. To override a spec key, use --set {file}")
    if len(files) > 1 and context.meta.get(ARGUMENTS):
        raise typer.BadParameter("a command after -- takes at most one SPEC. Write it in a spec's `command` instead.")
    if local and detach:
        raise typer.BadParameter(
            "--detach cannot be used with --local, whose controller ends with this command. Start a lasting "
            "controller with `ripieno controller --local`."
        )


def _find_common_state(drafts: Sequence[Draft]) -> Path:
    states = {os.path.realpath(draft.spec.state): draft.spec.state for draft in drafts}
    if len(states) > 1:
        raise BadInput(
            f"the specs have different `state` folders ({', '.join(states.values())}), but a controller has only one; "
            "choose it with --state FOLDER"
        )
    return Path(drafts[0].spec.state)


def _submit_locally(
    queue_runs: Callable[[Client, str], list[str]], drafts: Sequence[Draft], state: Path, name: str | None
) -> int:
    """Execute runs under a temporary controller, and return the exit code."""
    require_linux("`ripieno submit --local`")
    from ripieno.orchestrator.cli.run_table_formatting import render_results
    from ripieno.orchestrator.cli.temporary_controller import start_temporary_controller
    from ripieno.orchestrator.cli.terminal_output import print_blocks
    from ripieno.orchestrator.cli.watch_command import find_halted, follow_run, follow_table, get_exit_code

    signal.signal(signal.SIGTERM, end_command)
    names: list[str] = []
    try:
        with start_temporary_controller(state, drafts, name) as controller:
            names = queue_runs(controller.client, controller.name)
            if len(names) == 1 and not find_halted(controller.client, names):
                runs = [follow_run(controller.client, names[0], state)]
            else:
                runs = follow_table(controller.client, names)
                print_blocks("", render_results(runs, state, _locate_programs()))
            if not get_exit_code(runs):
                controller.forget_name()
                return 0
    except KeyboardInterrupt:
        print("interrupted; the same command continues the runs" if names else "interrupted", file=sys.stderr)
        return INTERRUPTED
    print("\nthe same command continues the unfinished runs")
    if len(runs) > 1 and any(run.status == "failed" and not (state / run.run).exists() for run in runs):
        print(f"to keep the other runs after correcting a rejected spec, add --name {controller.name}")
    return get_exit_code(runs)


def _locate_programs() -> str:
    """Return the prefix with which a shell finds `ripieno`, if its virtual environment is not activated."""
    program = Path(sys.argv[0])
    if program.name != "ripieno" or shutil.which("ripieno"):
        return ""
    return shlex.quote(f"{program.parent}/")
