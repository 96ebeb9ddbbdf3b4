"""Access files keep working however old the controller's certificate is."""

from __future__ import annotations

from datetime import datetime, timedelta

import grpc
import pytest
from msgspec import structs

from ripieno.cluster.worker_connections import self_signed_certificate
from ripieno.orchestrator.runs.client.controller_client import Client
from ripieno.orchestrator.runs.client.credentials_file import FILE, Access, ControllerUnreachable
from ripieno.orchestrator.runs.client.grpc_connection import SERVER_NAME
from tests.controller.test_grpc_service import Controlled


@pytest.fixture(params=[1, 366, 4000])
def aged(request, tmp_path, monkeypatch):
    """A controller whose one-year certificate was made some days ago, and an access file from then."""

    class Past(datetime):
        @classmethod
        def now(cls, tz=None):
            return datetime.now(tz) - timedelta(days=request.param)

    with monkeypatch.context() as patch:
        patch.setattr(self_signed_certificate, "datetime", Past)
        key, certificate = (pem.decode() for pem in self_signed_certificate.make_certificate(SERVER_NAME))
    controlled = Controlled(tmp_path / "runs")
    with controlled.queue.transaction() as connection:
        connection.exec_driver_sql("insert into identity values (?, ?, 'token')", (key, certificate))
    controlled.comes()
    yield controlled, structs.replace(controlled.client.admit("ann"), certificate=certificate), request.param
    controlled.goes()


@pytest.mark.slow
def test_old_and_new_access_files_work(aged, tmp_path):
    controlled, old, age_days = aged
    old.write(tmp_path / "old.json")
    assert Client(access=tmp_path / "old.json").runs() == []
    for access in [Access.read(controlled.queue.folder / FILE), *([old] if age_days < 365 else [])]:
        credentials = grpc.ssl_channel_credentials(access.certificate.encode())  # as earlier releases connect
        with grpc.secure_channel(
            access.address, credentials, [("grpc.ssl_target_name_override", SERVER_NAME)]
        ) as channel:
            grpc.channel_ready_future(channel).result(timeout=30)


def test_a_controller_with_another_key_is_not_trusted(aged, tmp_path):
    _, other = self_signed_certificate.make_certificate(SERVER_NAME)
    structs.replace(aged[1], certificate=other.decode()).write(tmp_path / "other.json")
    with pytest.raises(ControllerUnreachable):
        Client(access=tmp_path / "other.json").runs()
