"""Fixtures for a session server that admits the sites north and south."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from ripieno.cluster.shared_memory import SharedFolder
from ripieno.cluster.worker_connections import SessionCredentials
from ripieno.cluster.worker_connections.grpc_server import SessionServer
from tests.support.sessions import RawWorker, Recorder, raw_worker
from tests.support.sites import make_authority, make_site_settings, open_channel

NO_CREDENTIALS = SessionCredentials(run="", secret="", socket="", folder="")
SITE = {"run": "", "secret": "", "worker": "north"}


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[SharedFolder]:
    folder = SharedFolder(tmp_path / "shared", create=True)
    yield folder
    folder.close()


@pytest.fixture
def events() -> Recorder:
    return Recorder()


@pytest.fixture
def certificates(tmp_path: Path) -> Path:
    return make_authority(tmp_path / "authority", "north", "south", "stranger")


@pytest.fixture
def rejections() -> dict[str, str]:
    """The reason for each rejection, as the server's operator sees it."""
    return {}


@pytest.fixture
def server(
    folder: SharedFolder, events: Recorder, certificates: Path, rejections: dict[str, str]
) -> Iterator[SessionServer]:
    sites = make_site_settings(certificates, "north", "south", refused=rejections.__setitem__)
    server = SessionServer("r-test", folder.path, events, heartbeat_s=1.0, sites=sites)
    yield server
    server.close()


@pytest.fixture
def north(server: SessionServer, events: Recorder, certificates: Path) -> Iterator[RawWorker]:
    """A scripted site of that name, already admitted."""
    with raw_worker(
        NO_CREDENTIALS, open_channel(server.sites_at, certificates, certificates / "site-north"), **SITE
    ) as worker:
        worker.welcome()
        yield worker
