"""`ripieno site` and `ripieno certs`: commands for the sites of a cross-silo federation and their TLS certificates."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Annotated

import typer

from ripieno.orchestrator.cli.interrupt_handling import end_command
from ripieno.orchestrator.cli.json_output import print_text_or_json
from ripieno.orchestrator.cli.shared_options import RUNS, Json, RunName, State, find_run_or_bundle
from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.runtime.user_code.import_path import add_import_paths

site = typer.Typer(no_args_is_help=True, help="Run or inspect sites: real federated clients, each on its own machine.")
MAX_DAYS = 36_500

certs = typer.Typer(no_args_is_help=True, help="Manage certificates for a federated server and its sites.")


@site.command()
def join(
    address: Annotated[
        str,
        typer.Argument(metavar="HOST:PORT", help="Address of the federated server, as given to `ripieno run --serve`."),
    ],
    data: Annotated[
        Path,
        typer.Option(
            "--data",
            metavar="PATH",
            help="Path of this site's data. It is passed to the task as its `folder` attribute.",
        ),
    ],
    certificates: Annotated[
        Path,
        typer.Option(
            "--certificates",
            metavar="FOLDER",
            help="Folder with this site's TLS certificate, created by `ripieno certs init`.",
        ),
    ],
    spec: Annotated[
        Path | None,
        typer.Option("--spec", metavar="FILE", help="Accept only this spec. Required without --trust-server."),
    ] = None,
    trust_server: Annotated[
        bool, typer.Option("--trust-server", help="Accept any spec, even one that reveals records.")
    ] = False,
    epsilon: Annotated[
        float | None,
        typer.Option("--epsilon", help="This site's privacy budget over all runs, if lower than the spec's."),
    ] = None,
    new_budget: Annotated[
        bool, typer.Option("--new-budget", help="Start counting a privacy budget. Needed once, for a limit.")
    ] = False,
    state: Annotated[
        Path | None,
        typer.Option(
            "--state",
            metavar="FOLDER",
            help="Folder for the site's privacy budget and logs. Default: under ~/.local/state/ripieno/sites.",
        ),
    ] = None,
    task: Annotated[
        str, typer.Option("--task", metavar="MODULE:CLASS", help="Accept only runs that use this Task class.")
    ] = "",
    device: Annotated[str, typer.Option("--device", help="Torch device to train on.")] = "cpu",
    processes: Annotated[
        int, typer.Option("--processes", metavar="N", min=1, help="Number of FSDP processes, one per GPU.")
    ] = 1,
    patience: Annotated[
        float,
        typer.Option("--patience", metavar="SECONDS", min=0.1, help="How long to keep trying an unreachable server."),
    ] = 600.0,
    once: Annotated[bool, typer.Option("--once", help="Exit after one run.")] = False,
) -> None:
    """Join a federated server and train on local data. The task is imported from the current folder."""
    from ripieno.orchestrator.cli.log_config import log_to_stderr
    from ripieno.orchestrator.federate.sites.site_config import SiteConfig
    from ripieno.orchestrator.federate.sites.site_process import join as take_part
    from ripieno.orchestrator.runs.preflight.validate_spec import check_statically

    cwd = Path.cwd()
    add_import_paths(cwd)
    log_to_stderr("info")
    signal.signal(signal.SIGTERM, end_command)
    config = SiteConfig(
        address,
        certificates,
        data,
        task,
        (cwd,),
        device,
        patience,
        once,
        processes,
        spec,
        state,
        epsilon,
        new_budget,
        trust_server,
    )
    try:
        take_part(config, _print_line, check_statically)
    except KeyboardInterrupt:
        _print_line("interrupted; left the federation")
        raise typer.Exit(130) from None


@site.command()
def status(run: RunName = "last", state: State = RUNS, json: Json = False) -> None:
    """List a run's connected, lost and missing sites. Run this on the server."""
    from ripieno.orchestrator.cli.run_output_formatting import render_sites
    from ripieno.orchestrator.records.federated_site_status import read_site_statuses
    from ripieno.orchestrator.records.run_status import read_status

    sites = read_site_statuses(read_status(find_run_or_bundle(run, state), verify_models=False))
    if not sites:
        raise BadInput(f"run {run} has no sites: its spec does not set `federate: {{clients: sites}}`.")
    print_text_or_json(sites, render_sites(sites), json)


def _print_line(sentence: str) -> None:
    print(sentence, flush=True)


class CertificatesNotCreated(BadInput):
    """The requested certificates cannot be created."""

    def __init__(self, problem: str) -> None:
        super().__init__(problem)
        self.problem = problem

    def __str__(self) -> str:
        return f"{self.problem}. No certificates were created."


@certs.callback()
def _certs() -> None:
    """Keep `init` a subcommand: Typer would collapse a group with a single command."""


@certs.command()
def init(
    folder: Annotated[
        Path, typer.Argument(metavar="FOLDER", help="Folder of the certificate authority; created if missing.")
    ],
    sites: Annotated[list[str], typer.Option("--site", metavar="NAME", help="Site name. Repeatable.")],
    hosts: Annotated[
        list[str] | None,
        typer.Option(
            "--host", metavar="HOST", help="Host name or address that sites use to reach the server. Repeatable."
        ),
    ] = None,
    days: Annotated[
        int, typer.Option("--days", min=1, max=MAX_DAYS, help="Validity of new certificates, in days.")
    ] = 365,
) -> None:
    """Create a certificate authority and certificates for the server and each site. Existing files are kept."""
    from ripieno.cluster.certificates import CertificateInvalid, init_certificates

    try:
        files = init_certificates(folder, hosts or (), sites, days)
    except CertificateInvalid as error:
        raise CertificatesNotCreated(str(error)) from None
    except OSError as error:
        raise CertificatesNotCreated(
            f"cannot write to {error.filename or folder} ({error.strerror}); use a writable folder"
        ) from None
    for path in files.kept:
        print(f"kept {path}: it already exists")
    for path in files.new:
        print(f"created {path}: copy it only to {'the server' if path.name == 'server' else 'that site'}")
    print(f"keep {folder / 'ca-key.pem'} secret: anyone who has it can impersonate any site")
