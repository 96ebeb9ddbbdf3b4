"""`ripieno certs`: TLS certificates for a federated server and its sites."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from ripieno.orchestrator.errors import BadInput

MAX_DAYS = 36_500

certs = typer.Typer(no_args_is_help=True, help="Manage certificates for a federated server and its sites.")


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
