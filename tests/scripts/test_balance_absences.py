"""The ends of a balanced loop that a rank has left or hangs in."""

import pytest

from tests.support.own_loops.launch import launch

pytestmark = pytest.mark.integration


@pytest.mark.soak
@pytest.mark.parametrize(("within_step", "named"), [(False, "lost rank 1"), (True, "rank 1 has left a step")])
def test_the_absent_rank_is_named(tmp_path, within_step, named):
    codes, output = launch(tmp_path, "absences:stay_away", within_step=within_step)
    assert all(codes)
    assert named in output
