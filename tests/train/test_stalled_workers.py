"""Worker processes in an all-reduce continue without one that stalls, in its forward or its backward pass."""

import os
import time
from itertools import count
from pathlib import Path

import pytest

from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.spec import Spec
from tests.support.digits_task import MixedDigits
from tests.train.test_collective_processes import GENTLE, WIDE, Watcher, Workers, make_spec, require_replay

pytestmark = pytest.mark.integration


def is_first(name):
    """Return whether no process of the run has claimed this name before."""
    try:
        Path(os.environ["STALL"]).with_name(f"claimed {name}").touch(exist_ok=False)
    except FileExistsError:
        return False
    return True


class Stalling(MixedDigits):
    """One gradient hangs until the file in the variable STALL is deleted. It is no retry, which steps wait for."""

    calls = count()

    def loss(self, model, batch):
        loss = super().loss(model, batch)
        is_new = "STALL" in os.environ and model.training and is_first(batch[1].tolist())
        if is_new and next(self.calls) >= 6 and is_first("stall"):
            marker = Path(os.environ["STALL"])

            def hang(gradient=None):
                marker.touch()
                while marker.exists():
                    time.sleep(0.01)

            hang() if marker.name == "forward" else loss.register_hook(hang)
        time.sleep(0.03)
        return loss


@pytest.mark.parametrize("stage", ["forward", "backward"])
@pytest.mark.parametrize("batch", [{}, {"gradients_per_round": 6}], ids=["one each", "fixed"])
def test_the_others_take_steps_while_a_worker_hangs(tmp_path, stage, batch):
    marker, meanwhile = tmp_path / stage, set()

    def count_steps(number):
        meanwhile.update([number] if marker.exists() else [])
        if len(meanwhile) == 4:  # every other step ends a lease
            marker.unlink(missing_ok=True)

    options = {
        "model": WIDE,
        "optimizer": GENTLE,
        "max_steps": 30,
        "evaluate_every": {"rounds": 2},
        "epochs": 9,
        "batch_size": 8,
        **batch,
    }
    spec, watcher = make_spec(tmp_path, f"{__name__}:Stalling", quorum="dynamic", **options), Watcher(count_steps)
    spec = Spec.model_validate({**spec.model_dump(), "loader": {"num_workers": int(stage == "forward")}})
    outcome = start(spec, open_pool=Workers({"STALL": str(marker)}).open_pool, observers=[watcher])
    require_replay(outcome)
    assert (len(meanwhile), watcher.left) == (4, [])
    if batch:
        alone = make_spec(tmp_path, workers=1, **options)
        assert outcome.weights_sha256 == start(alone, open_pool=Workers().open_pool).weights_sha256
