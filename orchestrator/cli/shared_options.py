"""Arguments and options shared by several commands."""

from __future__ import annotations

import atexit
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Annotated

import typer

from ripieno.orchestrator.engine.storage.run_folder import RESERVED_NAMES, RUN_NAME_PATTERN
from ripieno.orchestrator.engine.storage.run_lookup import DEFAULT_STATE

if TYPE_CHECKING:
    from ripieno.cluster.worker_connections import Address


def _validate_run_name(name: str | None) -> str | None:
    if name is not None and (name in RESERVED_NAMES or not RUN_NAME_PATTERN.fullmatch(name)):
        raise typer.BadParameter(
            f"invalid run name {name!r}: use up to 100 letters, digits, '.', '_' and '-'; "
            f"{' and '.join(RESERVED_NAMES)} are reserved."
        )
    return name


def parse_address(text: str) -> Address:
    """Parse a HOST:PORT option. Raises typer.BadParameter."""
    from ripieno.cluster.worker_connections import Address, AddressInvalid

    try:
        return Address.from_text(text)
    except AddressInvalid as error:
        raise typer.BadParameter(str(error)) from None


def _complete_run_name(incomplete: str) -> list[str]:
    """Complete a run name for the shell."""
    from ripieno.orchestrator.engine.storage.run_lookup import LAST, list_run_folders

    return [name for name in (LAST, *(folder.name for folder in list_run_folders(RUNS))) if name.startswith(incomplete)]


SpecFile = Annotated[Path, typer.Argument(metavar="SPEC", help="Spec file, YAML or JSON.")]
SpecOrTask = Annotated[
    Path | None,
    typer.Argument(
        metavar="SPEC",
        help="Spec file (YAML or JSON), a Flower project's folder, or a Python file with a Task class to train with "
        "default settings. mlflow:RUN_ID downloads the code of that run into this folder, and executes it again. "
        "To run a program instead, write -- followed by its command line.",
    ),
]
Overrides = Annotated[
    list[str] | None,
    typer.Option("--set", metavar="KEY=VALUE", help="Override a spec key, such as --set train.workers=8. Repeatable."),
]
Debug = Annotated[
    bool, typer.Option("--debug", help="Run in this process without Ray, so that breakpoint() stops in your code.")
]
Resources = Annotated[
    list[str] | None,
    typer.Option(
        "--set",
        metavar="KEY=VALUE",
        help="Change a setting under `resources`, such as --set resources.per_worker.gpu=4, or one that only affects "
        "memory: micro_batch_size, evaluation_batch_size, activation_checkpointing or loader. "
        "allow_changed_data=true continues on changed data. Repeatable.",
    ),
]
Check = Annotated[bool, typer.Option("--check", help="Validate the spec and print the plan without starting.")]
Json = Annotated[bool, typer.Option("--json", help="Print only JSON, one object per line.")]
Quiet = Annotated[bool, typer.Option("--quiet", "-q", help="Print only warnings and the run's name.")]
Name = Annotated[
    str | None,
    typer.Option("--name", metavar="RUN", callback=_validate_run_name, help="Name of the run. Default: generated."),
]
ResumeFlag = Annotated[
    bool,
    typer.Option("--resume", help="If the run given with --name exists, here or in its `storage`, resume it."),
]
Seeds = Annotated[
    int,
    typer.Option(
        "--seeds",
        metavar="N",
        min=1,
        max=1000,
        help="Repeat the run with N consecutive seeds, and report the mean and standard deviation of its metrics.",
    ),
]
Serve = Annotated[
    str | None,
    typer.Option(
        "--serve",
        metavar="HOST:PORT",
        help="Address on which to listen for real federated clients (sites). Overrides serve.address.",
    ),
]
StateOfRun = Annotated[
    Path | None,
    typer.Option(
        "--state", metavar="FOLDER", help="Folder in which to store the run. Overrides the spec's `state` key."
    ),
]
RunName = Annotated[
    str, typer.Argument(metavar="RUN", help="Run ID, ID prefix, or `last`.", autocompletion=_complete_run_name)
]
State = Annotated[Path, typer.Option("--state", metavar="FOLDER", help="Folder in which the runs are stored.")]
RUNS = DEFAULT_STATE


def find_run_or_bundle(run: str, state: Path) -> Path:
    """Return the run's folder, like `find_run_anywhere`. A bundle is unpacked to a folder that is removed at exit."""
    from ripieno.orchestrator.engine.storage.run_lookup import find_run_anywhere
    from ripieno.orchestrator.runs.replay.run_archive import is_bundle, open_bundle

    if not is_bundle(run):
        return find_run_anywhere(run, state)
    temporary = TemporaryDirectory()
    atexit.register(temporary.cleanup)
    return open_bundle(Path(run), Path(temporary.name))
