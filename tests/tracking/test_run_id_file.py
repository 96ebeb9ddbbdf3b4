"""The file with a run's MLflow id."""

from pathlib import Path

import pytest

from ripieno.orchestrator.engine.storage.uris import redact_credentials
from ripieno.orchestrator.runtime.result_files.run_id_file import FILE, load_identity, save_identity

URI = "postgresql://me:secret@db/mlflow"


def test_the_id_is_stored_per_tracking_uri(tmp_path: Path) -> None:
    save_identity(tmp_path, URI, "abc")
    assert load_identity(tmp_path, URI) == "abc"
    assert load_identity(tmp_path, "http://elsewhere") == ""


@pytest.mark.parametrize(
    "content", [None, "", "{", '{"run_id"', "{}", "null", "[]", f'{{"uri": "{redact_credentials(URI)}"}}']
)
def test_a_missing_or_broken_file_gives_no_id(tmp_path: Path, content: str | None) -> None:
    if content is not None:
        (tmp_path / FILE).write_text(content)
    assert load_identity(tmp_path, URI) == ""


def test_no_password_is_written(tmp_path: Path) -> None:
    save_identity(tmp_path, URI, "abc")
    assert "secret" not in (tmp_path / FILE).read_text()
