"""Calls between processes keep their types and values without pickle."""

from math import isnan
from pathlib import Path

import msgspec
import numpy
import pytest

from ripieno.orchestrator.engine.core.messages import Counts, Place, Work
from ripieno.orchestrator.runtime.workers.rpc_serialization import decode_arguments, decode_result, encode_value
from ripieno.orchestrator.spec.validation_errors import Violation

pytestmark = pytest.mark.integration


def function(folder, work: Work, file: Path, data: bytes, number: float) -> list[Violation]:
    raise NotImplementedError


def test_arguments_and_results_round_trip():
    work = Work(7, 1, "gradient", {"weights": "3.weights"}, {"seed": 2**70, "lr": 1.0}, Place("a"), Counts.ASIDE)
    arguments = [work, Path("caf\udce9"), b"\xff\0"]
    *decoded, number = decode_arguments(function, encode_value([*arguments, numpy.float32("nan")]))
    assert decoded == arguments
    assert isnan(number)
    violations = [Violation((("then", 0, "task"),), "caf\udce9")]
    assert decode_result(function, encode_value(violations).encode()) == violations


def test_other_types_are_rejected():
    with pytest.raises(TypeError, match="object"):
        encode_value(object())
    with pytest.raises(msgspec.ValidationError):
        decode_result(function, b'[["task", 3]]')
