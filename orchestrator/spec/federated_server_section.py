"""The `serve` section: the server that real sites connect to."""

from __future__ import annotations

from pydantic import Field

from ripieno.orchestrator.spec.shared_sections import Section


class Serve(Section):
    """Server settings for real sites, which are identified by their certificates."""

    sites: list[str] = Field(
        min_length=1,
        max_length=10_000,
        description="names of the sites (real federated clients) that may connect. Each name must match the site's "
        "certificate",
    )
    address: str = Field(
        default="",
        description="HOST:PORT on which the server listens for sites. You can also set it with `ripieno run SPEC "
        "--serve HOST:PORT`",
    )
    certificates: str = Field(
        default="certificates",
        min_length=1,
        description="folder with the TLS certificates, created by `ripieno certs init`",
    )
