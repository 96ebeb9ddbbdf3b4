"""A toy problem for every verb."""

from collections.abc import Mapping

from tests.support.toy_problems import autohas, federate, merge, search, train
from tests.support.toy_problems.toy_problem import Case

CASES: Mapping[str, Case] = {**autohas.CASES, **federate.CASES, **merge.CASES, **search.CASES, **train.CASES}
