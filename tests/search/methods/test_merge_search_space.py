"""Search spaces over the options of a merge method."""

from __future__ import annotations

import json
from random import Random

from ripieno.orchestrator.engine.spaces.merge_search_space import build_option_space, is_range, resolve_options


def test_a_search_fills_in_each_range_in_place() -> None:
    norms, rest = {"float": [1, 2]}, {"along": 2, "float": [3, 4]}
    options = {
        "density": 0.5,
        "weight": {"each": 3, "float": [5, 6]},
        "alpha": {"match": {"*norm*": norms, "*": rest, "head": 0}},
    }
    space, faults = build_option_space(options)
    assert not faults
    chosen = resolve_options(options, space.sample(Random(0)))
    assert not any(map(is_range, chosen.values()))
    assert chosen["density"] == 0.5
    assert [5 <= value <= 6 for value in chosen["weight"]["each"]] == [True] * 3
    by_name = chosen["alpha"]["match"]
    assert by_name["head"] == 0
    assert 1 <= by_name["*norm*"] <= 2
    assert len(by_name["*"]["along"]) == 2
    assert all(3 <= value <= 4 for value in by_name["*"]["along"])
    in_another_order = json.loads(json.dumps(options, sort_keys=True))
    assert resolve_options(in_another_order, build_option_space(in_another_order)[0].sample(Random(0))) == chosen
