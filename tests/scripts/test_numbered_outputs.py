"""A restarted script finds its earlier files in a folder whose name has changed."""

import pytest

from ripieno.orchestrator.scripts.introspection.numbered_outputs import carry_outputs, list_outputs


@pytest.mark.parametrize(
    ("earlier", "current", "is_carried"),
    [
        ("version_9", "version_10", True),
        ("run-3fa9c01b", "run-e77d2a40", True),
        ("1b4e28ba-2fa1-11d2-883f-0016d3cca427", "c9bf9e57-1685-4c89-bafb-ff5af830be8a", True),
        ("train_1", "test_1", False),
    ],
)
def test_only_a_folder_of_the_same_scheme_gets_the_files(tmp_path, earlier, current, is_carried):
    for name in (earlier, current):
        (tmp_path / name).mkdir()
        (tmp_path / name / "log").write_text(name)
    (tmp_path / earlier / "best.pt").touch()
    carry_outputs(list_outputs([("output", tmp_path / earlier)]), [("output", tmp_path / current)])
    assert (tmp_path / current / "best.pt").exists() == is_carried
    assert (tmp_path / current / "log").read_text() == current
