"""The JSON Schema that editors use."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import yaml
from jsonschema import Draft202012Validator

from ripieno.orchestrator.spec import Spec, json_schema

EXAMPLE = Path(__file__).parents[2] / "examples" / "fashion_mnist" / "train.yaml"


def test_the_schema_is_valid_and_accepts_the_example() -> None:
    Draft202012Validator.check_schema(json_schema())
    Draft202012Validator(json_schema()).validate(yaml.safe_load(EXAMPLE.read_text()))


def test_the_schema_rejects_what_validation_rejects() -> None:
    good = yaml.safe_load(EXAMPLE.read_text())
    for bad in (good | {"sed": 0}, good | {"seed": -1}, {**good, "train": good["train"] | {"quorum": "first"}}):
        assert list(Draft202012Validator(json_schema()).iter_errors(bad))


def test_every_key_has_a_description() -> None:
    def undescribed(schema: Any) -> list[str]:
        properties = schema.get("properties", {})
        return [name for name, inner in properties.items() if "description" not in inner and "$ref" not in inner]

    assert [name for schema in (json_schema(), *json_schema()["$defs"].values()) for name in undescribed(schema)] == []


def test_the_example_parses_to_its_written_values() -> None:
    spec: Spec = Spec.model_validate(yaml.safe_load(EXAMPLE.read_text()))
    assert (spec.train.quorum.name, spec.train.optimizer.options) == ("dynamic", {"lr": 0.05, "momentum": 0.9})
    assert spec.inject.slow is not None


def test_the_specs_quorums_are_the_registered_ones() -> None:
    from ripieno.orchestrator.engine.components import QUORUMS

    alone, spelled_out = json_schema()["$defs"]["Quorum"]["anyOf"]
    assert {*spelled_out["properties"], "first"} == set(QUORUMS)
    assert {*alone["enum"], "static"} == set(spelled_out["properties"])


def test_the_default_tracking_uri_is_beside_the_state_folder(tmp_path: Path) -> None:
    spec = Spec.model_validate({"task": "a:b", "train": {"workers": 1}})
    assert spec.tracking_uri(tmp_path / "runs") == f"sqlite:///{tmp_path}/mlflow.db"
    assert (
        spec.model_copy(update={"tracking": spec.tracking.model_copy(update={"uri": "http://h"})}).tracking_uri(
            tmp_path
        )
        == "http://h"
    )


@pytest.mark.parametrize("name", ["train", "resources", "tracking", "times", "inject"])
def test_models_are_frozen(name: str) -> None:
    spec = Spec.model_validate({"task": "a:b", "train": {"workers": 1}})
    with pytest.raises(ValueError, match="frozen"):
        setattr(spec, name, None)
