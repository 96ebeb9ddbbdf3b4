"""The Typer application. Commands import lazily, so that `ripieno list` never loads torch or Ray."""

from __future__ import annotations

import json as json_
import re
import shlex
from collections.abc import Callable
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from importlib.metadata import PackageNotFoundError, version
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal, NoReturn, TypeAlias

import typer
from rich.console import Console
from rich.text import Text

from ripieno._shared.paused_gc import pause_gc
from ripieno.cluster.child_process_entry_points import fork_by_default
from ripieno.orchestrator.cli import admin_commands, queue_commands, run_inspection_commands
from ripieno.orchestrator.cli.controller_commands import service
from ripieno.orchestrator.cli.external_program_arguments import (
    Cpus,
    Gpus,
    Nodes,
    NoRankVariables,
    Processes,
    Retries,
    TrailingCommand,
    make_command_overrides,
)
from ripieno.orchestrator.cli.federated_site_commands import certs, site
from ripieno.orchestrator.cli.help_examples import PlainSwitchGroup, complete_help
from ripieno.orchestrator.cli.help_panels import arrange_commands
from ripieno.orchestrator.cli.json_output import print_text_or_json
from ripieno.orchestrator.cli.logs_command import logs
from ripieno.orchestrator.cli.lr_range_test import range_test
from ripieno.orchestrator.cli.merge_command import merge
from ripieno.orchestrator.cli.remote_commands import forward_if_remote, should_ask_controller
from ripieno.orchestrator.cli.shared_options import (
    RUNS,
    Check,
    Debug,
    Json,
    Name,
    Overrides,
    Quiet,
    Resources,
    ResumeFlag,
    RunName,
    Seeds,
    Serve,
    SpecOrTask,
    State,
    StateOfRun,
)
from ripieno.orchestrator.cli.simulate_command import simulate
from ripieno.orchestrator.cli.stacks_command import stacks
from ripieno.orchestrator.cli.steer_command import steer
from ripieno.orchestrator.cli.submit_command import submit
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.errors import BadInput, JournalHeld, NoPlace, RipienoError
from ripieno.orchestrator.runs.location.entry_points import PREDICT, RUN_COMMAND, RUN_SPEC, STORED_RUN, Call
from ripieno.orchestrator.runtime.user_code.import_path import add_import_paths
from ripieno.orchestrator.runtime.workers.python_hash_seed import is_command
from ripieno.orchestrator.supported_platforms import CLIENT_ADVICE, CLUSTER_PACKAGES, is_linux, require_linux

if TYPE_CHECKING:
    from ripieno.cluster.forkserver import ForkServer
    from ripieno.orchestrator.cli.foreground_run import OutputMode
    from ripieno.orchestrator.records.stored_run_reader import RecordedRun
    from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
    from ripieno.orchestrator.runs.location.choices import Location
    from ripieno.orchestrator.runs.preflight.validate_spec import SpecInput
    from ripieno.orchestrator.runtime.workers.ray_prestart import Prestart
    from ripieno.orchestrator.spec import Spec

    NamedRunner: TypeAlias = Callable[[Spec, str | None], Outcome]

EXIT_CODES = {"done": 0, "failed": 1, "interrupted": 130}
LINUX_COMMANDS = ("run", "predict", "merge", "range-test", "simulate", "restore", "site")
OVERRIDE_WITHOUT_SET = re.compile(r"extra argument.*?\(([\w.]+=\S*?)[ )]")
Template = Literal["train", "table", "federate", "search", "merge", "gpt"]


class Commands(PlainSwitchGroup):
    """Command group that turns expected errors into a message and an exit code."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        self.commands = arrange_commands(self.commands)

    def invoke(self, ctx: typer.Context) -> Any:  # type: ignore[override]  # typer's vendored click is private
        """Run the selected command."""
        console = Console(stderr=True, highlight=False, markup=False, emoji=False)
        try:
            return super().invoke(ctx)
        except RipienoError as error:
            from ripieno.orchestrator.spec import SpecInvalid

            _save_refusal(ctx.params.get("refusal_file"), error)
            console.print(Text(str(error)), soft_wrap=True)
            if isinstance(error, SpecInvalid):
                console.print("nothing was started", style="dim")
            raise typer.Exit(error.exit_code) from None
        except OSError as error:
            from ripieno.orchestrator.cli.os_error_handling import describe_os_error

            console.print(Text(describe_os_error(error)), soft_wrap=True)
            # the last note is the chain's; earlier ones belong to its stages
            for note in getattr(error, "__notes__", [])[-1:]:
                console.print(Text(note), soft_wrap=True)
            raise typer.Exit(1) from None
        except ModuleNotFoundError as error:
            if (package := (error.name or "").partition(".")[0]) not in CLUSTER_PACKAGES or find_spec(package):
                raise
            console.print(f"this command needs {package}, which is not installed. {CLIENT_ADVICE}.", soft_wrap=True)
            raise typer.Exit(BadInput.exit_code) from None
        except Exception as error:  # typer's usage errors have `message`, but their class is private
            if found := OVERRIDE_WITHOUT_SET.search(str(getattr(error, "message", ""))):
                error.message += f". To override a spec key, use --set {found[1]}"  # type: ignore[attr-defined]
            raise


def _save_refusal(file: str | None, error: RipienoError) -> None:
    """Tell the controller about an error that starting the engine again would only repeat."""
    from ripieno.orchestrator.engine.storage.uris import redact_credentials
    from ripieno.orchestrator.spec import SpecInvalid

    if file and isinstance(error, BadInput) and not isinstance(error, JournalHeld | NoPlace):
        first, *messages = (
            [problem.message for problem in error.problems] if isinstance(error, SpecInvalid) else [str(error)]
        )
        with suppress(OSError):
            text = first.replace(f"({Path.cwd()}/", "(") + (
                f" See the log for {len(messages)} more." if messages else ""
            )
            Path(file).write_text(redact_credentials(text), encoding="utf-8", errors="backslashreplace")


app = typer.Typer(
    cls=Commands,
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    help="Distributed PyTorch training, federated learning, hyperparameter search and model merging.",
)


def _print_version(requested: bool) -> None:
    if requested:
        try:
            print(f"ripieno {version('ripieno')}")
        except PackageNotFoundError:  # running from a working tree, as in `ray job submit --working-dir .`
            print("ripieno, not installed")
        raise typer.Exit


@app.callback()
def _ripieno(
    context: typer.Context,
    _: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Print the version.")
    ] = False,
    refusal_file: Annotated[str | None, typer.Option(hidden=True)] = None,  # for the controller
) -> None:
    if refusal_file:
        from ripieno.orchestrator.runtime.workers.start_report import locate_start_report, start_reporter

        start_reporter.file = locate_start_report(Path(refusal_file).absolute())
        context.call_on_close(partial(setattr, start_reporter, "file", None))
    if context.invoked_subcommand in LINUX_COMMANDS:
        require_linux(f"`ripieno {context.invoked_subcommand}`")


@app.command(cls=TrailingCommand)
def run(
    context: typer.Context,
    spec: SpecOrTask = None,
    overrides: Overrides = None,
    serve: Serve = None,
    check: Check = False,
    json: Json = False,
    quiet: Quiet = False,
    name: Name = None,
    state: StateOfRun = None,
    resume: ResumeFlag = False,
    seeds: Seeds = 1,
    debug: Debug = False,
    nodes: Nodes = None,
    gpus: Gpus = None,
    cpus: Cpus = None,
    processes: Processes = None,
    retries: Retries = None,
    no_rank_variables: NoRankVariables = False,
) -> None:
    """Run a spec or a command on this machine, or on the Ray cluster at RAY_ADDRESS."""
    overrides = [
        *make_command_overrides(context, spec, nodes, gpus, cpus, processes, retries, no_rank_variables),
        *(overrides or ()),
    ]
    if resume and name is None:
        raise typer.BadParameter("--resume needs --name to identify the run to resume.")
    with pause_gc() if is_command() else nullcontext():
        from ripieno.orchestrator.cli.log_config import log_to_stderr
        from ripieno.orchestrator.cli.resume_from_storage import read_submitted_spec, restore_for_resume
        from ripieno.orchestrator.cli.spec_from_task_file import build_default_spec, format_spec
        from ripieno.orchestrator.engine.storage.run_lookup import remember_state_folder
        from ripieno.orchestrator.runs.lifecycle.garbage_collection import collect_rarely
        from ripieno.orchestrator.runs.preflight import check as check_spec
        from ripieno.orchestrator.runs.preflight.check_cluster_capacity import make_capacity_check
        from ripieno.orchestrator.runs.preflight.locate_spec import locate_spec
        from ripieno.orchestrator.runtime.user_code.kept_code import freeze_code
        from ripieno.orchestrator.runtime.workers.ray_prestart import Prestart

    derived, show = build_default_spec(spec) if spec else None, _select_output_mode(json, quiet)
    beside = [spec.absolute().parent] if spec and not spec.is_dir() else []  # a project's siblings are not its code
    fork_by_default()
    add_import_paths(*([derived.folder] if derived else []), Path.cwd(), *beside)
    call = Call(RUN_SPEC if spec else RUN_COMMAND, debug=debug)
    overrides += _make_flag_overrides(serve, state)
    given = derived.spec if derived else _read_spec_argument(spec, overrides)
    if spec and name and context.find_root().params.get("refusal_file"):  # a controller's engine
        given = read_submitted_spec(spec, name)
    source, location = locate_spec(call, given, overrides)
    log_to_stderr("warning")
    context.with_resource(freeze_code())
    folder = spec.absolute().parent if spec and not derived else Path.cwd()
    restored = restore_for_resume(source, location, folder, name, seeds) if resume and name and not check else None
    if debug:
        if check or seeds > 1:
            raise typer.BadParameter("--debug starts a single run, so it cannot be used with --check or --seeds.")
        _exit(_debug(source, location, name, show, resume=resume))
    with Prestart(location.cluster.value) as prestart:
        begin = (
            partial(_prestart_for_check, prestart) if check else partial(_prestart, prestart, name if resume else None)
        )
        checked = restored or check_spec(source, (), make_capacity_check(prestart), begin, prestart)
        if derived is not None and show == "people":
            print(f"# Default spec. To edit it, save it and use: ripieno run FILE\n{format_spec(checked)}", flush=True)
        if check:
            _print_plan(checked, location, prestart, json)
            return
        remember_state_folder(Path(checked.state))
        context.with_resource(collect_rarely())  # only now, so that the fork server does not inherit it

        def run_one(spec: Spec, name: str | None) -> Outcome:
            return _start_or_resume(spec, location, prestart, name, show, resume=resume)

        if seeds > 1:
            _run_seeds(checked, seeds, run_one, name, json=json)
        outcome = run_one(checked, name)
    _exit(outcome)


def _read_spec_argument(spec: Path | None, overrides: list[str]) -> SpecInput:
    if spec is None or not str(spec).startswith("mlflow:") or spec.exists():
        return spec or {}
    from ripieno.orchestrator.cli.rerun import prepare_rerun

    return prepare_rerun(str(spec), overrides)


def _make_flag_overrides(serve: str | None, state: Path | None) -> list[str]:
    """Return the spec overrides that --serve and --state stand for."""
    values = {"serve.address": serve, "state": state}
    return [f"{key}={json_.dumps(str(value))}" for key, value in values.items() if value is not None]


def _debug(source: SpecInput, location: Location, name: str | None, show: OutputMode, *, resume: bool) -> Outcome:
    from ripieno.orchestrator.cli.foreground_run import run_in_foreground
    from ripieno.orchestrator.engine.storage.run_lookup import remember_state_folder
    from ripieno.orchestrator.runs.lifecycle.debug_run import check_for_debugging, debug_run

    spec = check_for_debugging(source)
    remember_state_folder(Path(spec.state))
    watch = partial(run_in_foreground, show=show, live=False, is_stage=bool(spec.then))
    return _finish_output(spec, debug_run(spec, location, name=name, resume=resume, watch=watch), show)


def _run_seeds(spec: Spec, seeds: int, run_one: NamedRunner, name: str | None, *, json: bool) -> NoReturn:
    """Run the spec once per seed and exit. If `name` is given, the runs are named `NAME-SEED`."""
    from ripieno.orchestrator.cli.multi_seed_runs import print_seed_summary, run_with_seeds

    if spec.is_comparison and spec.search and "seed" in spec.search.space:
        raise typer.BadParameter("the spec already lists its seeds. Add to that list instead of using --seeds.")
    result = run_with_seeds(spec, seeds, lambda seeded: run_one(seeded, name and f"{name}-{seeded.seed}"))
    print_seed_summary(result, as_json=json)
    raise typer.Exit(EXIT_CODES[result.outcome])


def _prestart(prestart: Prestart, name: str | None, spec: Spec) -> ForkServer | None:
    """Prestart Ray and the workers, unless the run `name` exists and will be resumed.

    Resuming may re-execute this process with the run's hash seed, so nothing may be started before that.
    """
    return prestart.begin(spec) if name is None or RunFolder(Path(spec.state) / name).is_vacant() else None


def _prestart_for_check(prestart: Prestart, spec: Spec) -> ForkServer | None:
    """Prestart Ray and the fork server if the dry run needs a worker."""
    from ripieno.orchestrator.runtime.workers.temporary_worker import needs_worker

    prestart.only_checks = True
    return prestart.begin(spec) if spec.task and needs_worker(spec, prestart.address) else None


def _select_output_mode(json: bool, quiet: bool) -> OutputMode:
    return "json" if json else "quiet" if quiet else "people"


def _start_or_resume(
    spec: Spec, location: Location, prestart: Prestart, name: str | None, show: OutputMode, *, resume: bool
) -> Outcome:
    """Start the run or chain, or resume it if `resume` is set and it exists."""
    from ripieno.orchestrator.runs.lifecycle.existing_run_detection import find_existing_run

    if resume and name is not None and (folder := find_existing_run(spec, name, location.open_keys)) is not None:
        from ripieno.orchestrator.records.stored_run_reader import read_run
        from ripieno.orchestrator.runs.preflight.resume_overrides import adopt_changes

        before = read_run(folder)
        updated = adopt_changes(before.spec, spec).model_copy(update={"environment": spec.environment})
        return _resume_run(before._replace(spec=updated), prestart, show)
    from ripieno.orchestrator.cli.foreground_run import run_in_foreground
    from ripieno.orchestrator.runs.lifecycle.start_and_resume import launch_run

    location.warn()
    watch = partial(run_in_foreground, show=show, is_stage=bool(spec.then))
    return _finish_output(spec, launch_run(spec, prestart, name=name, watch=watch), show)


@app.command()
def predict(
    run: RunName,
    files: Annotated[
        list[Path] | None,
        typer.Argument(metavar="FILES", help="Input files, folders or globs. Default: the task's data in --split."),
    ] = None,
    split: Annotated[
        Literal["train", "validation", "test"], typer.Option("--split", help="Split to predict.")
    ] = "test",
    to: Annotated[
        Path | None, typer.Option("--to", metavar="FILE", help="New .parquet, .csv or .jsonl file for the predictions.")
    ] = None,
    encoding: Annotated[str, typer.Option(metavar="NAME", help="Encoding of the files, such as cp1252.")] = "utf-8-sig",
    workers: Annotated[int, typer.Option("--workers", metavar="N", min=1, help="Number of workers.")] = 1,
    overrides: Overrides = None,
    name: Name = None,
    state: State = RUNS,
    json: Json = False,
    quiet: Quiet = False,
) -> None:
    """Predict a split or new files with a run's model, and write one row per sample."""
    from ripieno.orchestrator.cli import predict_command
    from ripieno.orchestrator.cli.log_config import log_to_stderr
    from ripieno.orchestrator.runs.preflight import check
    from ripieno.orchestrator.runs.preflight.check_cluster_capacity import make_capacity_check
    from ripieno.orchestrator.runs.preflight.locate_spec import locate_spec
    from ripieno.orchestrator.runtime.user_code.kept_code import freeze_code
    from ripieno.orchestrator.runtime.user_code.working_directory import use_original_directory
    from ripieno.orchestrator.runtime.workers.ray_prestart import Prestart

    log_to_stderr("warning")
    trained, to = predict_command.read_trained_run(run, state), to and predict_command.require_new_file(to)
    paths = [str(file.absolute()) for file in files or ()]
    file_format = predict_command.select_format(to) or "parquet"
    section = {"workers": workers, "split": split, "files": paths, "format": file_format, "encoding": encoding}
    spec = predict_command.build_predict_spec(trained, section)
    fork_by_default()
    add_import_paths(*trained.started.paths, Path.cwd())
    with use_original_directory(trained.started), freeze_code():
        source, location = locate_spec(Call(PREDICT), spec, overrides or ())
        with Prestart(location.cluster.value) as prestart:
            checked = check(source, (), make_capacity_check(prestart), prestart.begin, prestart)
            predict_command.require_same_format(to, checked)
            outcome = _start_or_resume(
                checked, location, prestart, name, _select_output_mode(json, quiet), resume=False
            )
    if to is not None and outcome.outcome == "done":
        predict_command.copy_table(outcome.folder, checked, to)
    _exit(outcome)


@app.command()
def new(
    folder: Annotated[Path, typer.Argument(metavar="NAME", help="Folder to create.")],
    template: Annotated[Template, typer.Option("--template", help="Project template.")] = "train",
) -> None:
    """Create a project folder with a working task, spec and test."""
    from ripieno.orchestrator.cli.new_project import create_project, list_specs
    from ripieno.orchestrator.cli.run_output_formatting import render_commands, render_pairs
    from ripieno.orchestrator.cli.terminal_output import print_blocks

    files = create_project(folder, template)
    command = f"cd {shlex.quote(str(folder))} && ripieno run {list_specs(template)[0]}"
    print_blocks(render_pairs(files.items()), "", render_commands([(command, "run it")]))


@app.command("retry", hidden=True)  # alias of `resume`
@app.command()
def resume(
    run: RunName, resources: Resources = None, state: State = RUNS, json: Json = False, quiet: Quiet = False
) -> None:
    """Resume a run that was paused, interrupted or failed."""
    if queue_commands.resume_via_controller(run, state, resources or ()):
        return
    require_linux("resuming a run without a controller")
    from ripieno.orchestrator.engine.storage.run_lookup import find_run_anywhere
    from ripieno.orchestrator.records.stored_run_reader import read_run
    from ripieno.orchestrator.runs.location.decision import choose_location
    from ripieno.orchestrator.runs.preflight.resume_overrides import override_resources
    from ripieno.orchestrator.runtime.workers.ray_prestart import Prestart

    before = read_run(find_run_anywhere(run, state))
    updated = override_resources(before.spec, resources or ())
    location = choose_location(Call(STORED_RUN))
    with Prestart(location.cluster.value) as prestart:
        outcome = _resume_run(before._replace(spec=updated), prestart, _select_output_mode(json, quiet))
    _exit(outcome)


@app.command()
def restore(
    run: Annotated[str, typer.Argument(metavar="RUN", help="Full run ID.")],
    storage: Annotated[
        str,
        typer.Option(
            "--storage",
            metavar="URI",
            help="Backup location, as in the spec's `storage` key: a path, or an s3:// or gs:// URI.",
        ),
    ],
    state: State = RUNS,
) -> None:
    """Restore a run from its backup in storage, so that it can be resumed."""
    from ripieno.orchestrator.runs.replay.restore_backup import fetch_run

    for sentence in fetch_run(storage, run, state):
        print(sentence)
    print(f"restored {run} to {state}. Resume it with: ripieno resume {run} --state {state}")


for inspection in (
    run_inspection_commands.replay,
    run_inspection_commands.bundle,
    run_inspection_commands.report,
    run_inspection_commands.export,
    run_inspection_commands.files,
    run_inspection_commands.download,
    run_inspection_commands.diff,
):
    app.command()(inspection)
app.command("list")(run_inspection_commands.list_)
app.command()(run_inspection_commands.show)
app.command()(logs)
app.command()(stacks)
app.command()(steer)
app.command()(admin_commands.delete)
app.command()(run_inspection_commands.ui)


@app.command()
def explain(
    key: Annotated[
        str,
        typer.Argument(
            metavar="KEY", help="Spec key, such as train.quorum or just quorum. Omit it to list the top-level keys."
        ),
    ] = "",
) -> None:
    """Describe a spec key, its allowed values and its default."""
    from ripieno.orchestrator.cli.explain_command import render_explanation, resolve_key
    from ripieno.orchestrator.cli.terminal_output import print_blocks

    print_blocks(render_explanation(resolve_key(key)))


@app.command()
def schema() -> None:
    """Print the JSON Schema of a spec, for editor completion."""
    from ripieno.orchestrator.spec import json_schema

    print(json_.dumps(json_schema(), indent=2))


@app.command()
def doctor(
    json: Json = False,
    no_runs: Annotated[bool, typer.Option("--no-runs", help="Skip the test runs, which may start a node.")] = False,
    cluster: Annotated[
        bool,
        typer.Option(
            "--cluster",
            help="Instead, test training on all GPUs: bandwidth, step time beside DDP, a straggler, a killed worker "
            "and replay. Prints a Markdown table.",
        ),
    ] = False,
    workers: Annotated[
        int | None,
        typer.Option(min=2, max=10_000, metavar="N", help="Workers for --cluster. Default: one per GPU, or 2 on CPUs."),
    ] = None,
) -> None:
    """Check the installation, this machine and the cluster with test runs. Exits with 1 if one fails."""
    from ripieno.orchestrator.cli.doctor_cluster_runs import TABLE_HEADER, check_cluster, format_table_row
    from ripieno.orchestrator.cli.doctor_command import run_checks
    from ripieno.orchestrator.cli.doctor_test_runs import check_runs
    from ripieno.orchestrator.cli.run_output_formatting import render_finding

    if workers and not cluster:
        raise typer.BadParameter("it applies only to --cluster; add that option", param_hint="--workers")
    if cluster and (no_runs or not is_linux()):
        raise typer.BadParameter("it starts runs, so use it on Linux and without --no-runs", param_hint="--cluster")
    if cluster:
        passed = True
        if not json:
            typer.echo(TABLE_HEADER)
        for finding in check_cluster(workers):
            passed &= finding.passed
            if json:
                print_text_or_json(finding._asdict(), "", json)
            else:
                typer.echo(format_table_row(finding))  # unwrapped, so that it can be pasted
        raise typer.Exit(0 if passed else 1)
    for finding in run_checks():
        print_text_or_json(finding._asdict(), render_finding(finding), json)
    for finding in check_runs() if is_linux() and not no_runs else ():
        print_text_or_json(finding._asdict(), render_finding(finding), json)
        if not finding.passed:
            raise typer.Exit(1)


app.command(context_settings={"help_option_names": ["-h", "--help"]})(merge)
app.command("range-test")(range_test)
app.command()(simulate)
app.command(cls=TrailingCommand)(submit)
for command in (
    queue_commands.watch,
    queue_commands.pause,
    queue_commands.cancel,
    queue_commands.access,
    admin_commands.usage,
):
    app.command()(command)
# Unknown options are accepted, because a negative priority looks like one.
app.command(context_settings={"ignore_unknown_options": True})(queue_commands.priority)
app.add_typer(service, name="controller")
app.add_typer(certs, name="certs")
app.add_typer(site, name="site")

track = typer.Typer(no_args_is_help=True, help="Manage MLflow tracking.")
app.add_typer(track, name="track")


@track.command()
def sync(
    run: RunName,
    state: State = RUNS,
    to: Annotated[
        str | None, typer.Option(metavar="URI", help="Send the run to this tracking URI instead of its own.")
    ] = None,
    registry: Annotated[
        str | None, typer.Option(metavar="URI", help="Register the model in this registry instead of the run's.")
    ] = None,
) -> None:
    """Send a run's missing records to MLflow. Exits with 1 if some are still missing."""
    if to is None and registry is None:
        forward_if_remote("track sync", [run], state)
    elif should_ask_controller([run], state):
        raise typer.BadParameter(
            f"--to and --registry need the full name of a run on this machine, which {run} is not. For a submitted "
            "run, use them on the controller's machine."
        )
    from ripieno.orchestrator.engine.storage.run_lookup import find_run_anywhere
    from ripieno.orchestrator.records.stored_run_reader import list_stage_folders
    from ripieno.orchestrator.runs.replay.mlflow_sync import sync_tracking

    folder = find_run_anywhere(run, state).resolve()
    complete = True
    # Sync the chain first: its stages are nested MLflow runs.
    for each in dict.fromkeys([folder, *list_stage_folders(folder)]):
        report = sync_tracking(each, to, registry)
        complete = complete and report.complete
        print(report.message)
    raise typer.Exit(0 if complete else 1)


complete_help(app)


def _resume_run(run: RecordedRun, prestart: Prestart, show: OutputMode) -> Outcome:
    """Resume a run or a chain."""
    fork_by_default()
    add_import_paths(Path.cwd())  # fallback for importing the task if the run's original folders are gone
    from ripieno.orchestrator.cli.foreground_run import run_in_foreground
    from ripieno.orchestrator.cli.log_config import log_to_stderr
    from ripieno.orchestrator.runs.lifecycle.start_and_resume import resume_run

    log_to_stderr("warning")  # keep early log lines out of --json output
    watch = partial(run_in_foreground, show=show, is_stage=bool(run.spec.then))
    return _finish_output(run.spec, resume_run(run, prestart, watch=watch), show)


def _finish_output(spec: Spec, outcome: Outcome, show: OutputMode) -> Outcome:
    """Print the outcome of a chain or a quiet run, and return it. Other runs have already printed theirs."""
    from ripieno.orchestrator.cli.foreground_run import print_outcome

    if spec.then or show == "quiet":
        print_outcome(outcome, show)
    return outcome


def _print_plan(spec: Spec, location: Location, prestart: Prestart, json: bool) -> None:
    from ripieno.orchestrator.cli.run_output_formatting import render_plan
    from ripieno.orchestrator.runs.lifecycle.run_plan_preview import plan_run

    location.warn()
    found = plan_run(spec, prestart.address, prestart)
    warnings = [*(notice.message for notice in location.notices), *found.warnings]
    found = replace(found, location=location.describe(), warnings=warnings)
    print_text_or_json(found, render_plan(found), json)


def _exit(outcome: Outcome) -> NoReturn:
    raise typer.Exit(outcome.exit_code)
