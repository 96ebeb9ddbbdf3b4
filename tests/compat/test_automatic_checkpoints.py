"""A release's automatic checkpoint of a script is loaded. `compat_autosave.py` has the script."""

import json

import pytest
import torch

from tests.compat.stored_releases import EIGHTH, SEVENTH
from tests.support.forked_command import start_command

pytestmark = pytest.mark.slow

PATIENCE_S = 250.0


@pytest.mark.parametrize(("release", "number"), [(SEVENTH, 1), (EIGHTH, 2)])
def test_a_stopped_script_continues_at_its_step_and_ends_as_an_uninterrupted_one(unpack, project, release, number):
    state = unpack(release, state="autosave")
    folder = state / "script-stopped"
    (manifest,) = folder.glob("autosave/*/manifest.json")
    assert json.loads(manifest.read_text())["format"] == number
    saved_step = json.loads(manifest.read_text())["step"]
    expected = torch.load(state / "script/checkpoints/result.pt", weights_only=True)
    assert 0 < saved_step < expected["steps"]
    assert not list(folder.glob("checkpoints/*")), "the script has saved nothing itself"
    (project / "steps.log").write_text("".join(f"{step}\n" for step in range(1, saved_step + 1)))  # not recorded

    words = ["resume", folder.name, "--state", str(state)]
    with start_command(*words, output=project / "output", folder=project) as process:
        assert process.wait(PATIENCE_S) == 0, process.read_output()
    taken = [int(line) for line in (project / "steps.log").read_text().split()]
    assert taken == list(range(1, expected["steps"] + 1)), process.read_output()
    result = torch.load(folder / "checkpoints/result.pt", weights_only=True)
    torch.testing.assert_close(result, expected)
