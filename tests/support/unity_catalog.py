"""A stand-in for Databricks' Unity Catalog: a SQLite registry that enforces the catalog's rules.

No test reaches Databricks. The rules are those of MLflow's clients for the catalog, and of Databricks' error messages.
"""

from __future__ import annotations

import os
import re
import shutil
from pathlib import Path
from uuid import uuid4

import pytest
from mlflow.artifacts import download_artifacts
from mlflow.entities.model_registry.model_version_search import ModelVersionSearch
from mlflow.exceptions import MlflowException
from mlflow.models import Model
from mlflow.store.entities.paged_list import PagedList
from mlflow.store.model_registry.sqlalchemy_store import SqlAlchemyStore

from tests.support.fixed_costs import ROOT
from tests.support.tracked_runs import sqlite_uri

FOLDER = "STAND_IN_CATALOG"


def install_catalog(folder: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """Make the URI `databricks-uc` mean the stand-in in new processes. Return its database's URI."""
    plugin = folder / "stand_in_catalog-0.dist-info"
    plugin.mkdir(parents=True)
    (plugin / "METADATA").write_text("Metadata-Version: 2.1\nName: stand-in-catalog\nVersion: 0\n")
    (plugin / "entry_points.txt").write_text(f"[mlflow.model_registry_store]\ndatabricks-uc = {__name__}:Catalog\n")
    monkeypatch.syspath_prepend(folder)
    monkeypatch.setenv("PYTHONPATH", f"{folder}{os.pathsep}{ROOT}")
    monkeypatch.setenv(FOLDER, str(folder))
    monkeypatch.setenv("DATABRICKS_HOST", "http://127.0.0.1:1")  # so that MLflow's own client never looks for a host
    monkeypatch.setenv("DATABRICKS_TOKEN", "none")
    return sqlite_uri(folder)


def require(condition: object, rule: str) -> None:
    if not condition:
        raise MlflowException.invalid_parameter_value(f"Unity Catalog: {rule}")


def check_tag(tag) -> None:
    require(not set(tag.key) & set(".,-=/:"), "a tag name contains reserved characters")
    require(len(tag.value) <= 256, "a tag value is too long")


class Catalog(SqlAlchemyStore):
    def __init__(self, store_uri, tracking_uri):
        self._folder = Path(os.environ[FOLDER])
        super().__init__(sqlite_uri(self._folder))

    def create_registered_model(self, name, *arguments, **keywords):
        require(re.fullmatch(r"[^. /]+\.[^. /]+\.[^. /]+", name), "specify all three levels")
        return super().create_registered_model(name, *arguments, **keywords)

    def create_model_version(self, name, source, run_id=None, tags=None, *_, **__):
        for tag in tags or ():
            check_tag(tag)
        copy = shutil.copytree(download_artifacts(source), self._folder / uuid4().hex)
        signature = Model.load(copy).signature
        require(signature and signature.inputs and signature.outputs, "the signature needs inputs and outputs")
        return super().create_model_version(name, str(copy), run_id, tags)

    def set_model_version_tag(self, name, version, tag):
        check_tag(tag)
        super().set_model_version_tag(name, version, tag)

    def search_model_versions(self, filter_string=None, max_results=None, order_by=None, page_token=None):
        found = re.fullmatch(r"name ?= ?'([^']+)'", filter_string or "")
        require(found and not order_by, "the only filter is name = '...'")
        self.get_registered_model(found[1])
        page = super().search_model_versions(filter_string, 1, None, page_token)
        versions = [ModelVersionSearch(each.name, each.version, 0, run_id=each.run_id) for each in page]
        return PagedList(versions, page.token)

    def get_latest_versions(self, *_, **__):
        require(False, "there are no stages")

    transition_model_version_stage = get_latest_versions
