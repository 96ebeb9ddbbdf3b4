"""MLflow's migrations run for the first new SQLite database only."""

import sqlite3
import tempfile
from contextlib import closing

import alembic.command
import pytest
from mlflow import MlflowClient

from ripieno.orchestrator.engine.storage.cache_folder import open_cache
from ripieno.orchestrator.tracking.mlflow_run import open_experiment

pytestmark = pytest.mark.integration


@pytest.fixture
def migrations(tmp_path, monkeypatch):
    """The calls of Alembic, with an empty cache."""
    calls, upgrade = [], alembic.command.upgrade
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(alembic.command, "upgrade", lambda *args: (calls.append(args), upgrade(*args)))
    return calls


def create(folder, experiment):
    folder.mkdir(exist_ok=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        return open_experiment(f"sqlite:///{folder}/mlflow.db", experiment)[0]


def read_schema(folder):
    with closing(sqlite3.connect(folder / "mlflow.db")) as database:
        return sorted(database.execute("SELECT name, sql FROM sqlite_master"), key=str)


def test_a_second_database_is_like_mlflows_own_and_has_nothing_of_the_first(tmp_path, migrations):
    first, second = tmp_path / "first-project", tmp_path / "second"
    create(first, "private-name")
    client = create(second, "other")
    assert len(migrations) == 1
    assert read_schema(second) == read_schema(first)
    assert {found.experiment_id: found.name for found in client.search_experiments()} == {"0": "Default", "1": "other"}
    assert all(str(second) in found.artifact_location for found in client.search_experiments())
    assert b"private-name" not in (content := (second / "mlflow.db").read_bytes())
    assert b"first-project" not in content
    run = client.create_run("1").info.run_id
    assert create(second, "other").get_run(run)
    assert MlflowClient(client.tracking_uri, client.tracking_uri).create_registered_model("model")


@pytest.mark.parametrize("size", [0, 50_000])
def test_a_damaged_cache_is_replaced(tmp_path, migrations, size):
    create(tmp_path / "first", "experiment")
    (cached,) = open_cache().iterdir()
    cached.write_bytes(cached.read_bytes()[:size])
    for name in ("second", "third"):
        assert create(tmp_path / name, "experiment").create_run("1")
    assert len(migrations) == 2
