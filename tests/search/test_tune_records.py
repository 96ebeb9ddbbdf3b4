"""Users' values survive the records of a Tune experiment."""

from collections import OrderedDict
from math import inf, nan
from pathlib import Path

import numpy as np
import pytest

from ripieno.errors import BadInput
from ripieno.orchestrator.search.trials.objective_pickling import dump_text
from ripieno.orchestrator.search.tune.messages import Raised, Reported, Saved, dump_message, load_message
from ripieno.orchestrator.search.tune.value_encoding import ValueCodec

pytestmark = pytest.mark.slow

PLAIN = [nan, -inf, 2**80, "a\n\udc80", (1, [()]), {0: 1, ("a", 1): 2}, {"$tuple": 1}, np.float32(0.1), np.True_]
OBJECTS = [OrderedDict(a=1), Path("a"), {1}, b"a", np.arange(3), int]


@pytest.mark.parametrize(("values", "is_pickled"), [(PLAIN, False), (OBJECTS, True)])
def test_a_result_keeps_its_values_and_types(values, is_pickled):
    message = Reported({"values": values}, Saved("checkpoint", is_written=True), awaits_reply=False)
    text = dump_message(message, ValueCodec())
    assert "\n" not in text
    assert ("$pickle" in text) == is_pickled
    assert repr(load_message(text, ValueCodec())) == repr(message)


def test_an_older_message_is_read_and_a_newer_one_is_refused():
    assert load_message(dump_text(Raised(b"a", "b")), ValueCodec()) == Raised(b"a", "b")
    with pytest.raises(BadInput, match="format 99"):
        load_message("[99,null]", ValueCodec())
