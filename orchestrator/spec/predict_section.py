"""The `predict` section."""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import BeforeValidator, Field
from pydantic.json_schema import SkipJsonSchema

from ripieno.orchestrator.spec.shared_sections import VerbSection

Name = Annotated[str, Field(min_length=1)]
Names = Annotated[
    list[Name],
    BeforeValidator(lambda given: [given] if isinstance(given, str) else given, json_schema_input_type=str | list[str]),
]


class Predict(VerbSection):
    """Batch inference with a trained model."""

    start: str | None = Field(
        default=None,
        min_length=1,
        description="the trained model: run:RUN, mlflow:ID, models:/NAME@ALIAS or a model file. In a spec with "
        "several stages, the default is the previous stage's model",
    )
    split: Literal["train", "validation", "test"] = Field(
        default="test", description="data split of the task to make predictions for"
    )
    files: Names = Field(
        default=[],
        max_length=10_000,
        description="files, folders or globs to make predictions for, instead of a data split. Task.load_files reads "
        "the files, which need no labels. Every worker must have access to the files",
    )
    encoding: Name = Field(default="utf-8-sig", description="encoding of CSV and JSON files, such as cp1252 or utf-16")
    keep: Names | None = Field(
        default=None,
        max_length=10_000,
        description="columns of predict.files to copy into the table of predictions. Default: the columns that the "
        "model does not read",
    )
    format: Literal["parquet", "csv", "jsonl"] = Field(
        default="parquet",
        description="format of the predictions. With csv or jsonl, the run writes results/predictions.csv or "
        "results/predictions.jsonl next to the Parquet file",
    )
    escape_formulas: bool = Field(
        default=True,
        description="with `format: csv`, put an apostrophe before text that a spreadsheet would evaluate, such as "
        "=1+1. Numbers are never changed",
    )
    part_size: int = Field(
        default=1000,
        ge=1,
        le=1_000_000,
        description="number of samples that a worker predicts before it writes their predictions to storage. Lower "
        "this number for slow models or large outputs",
    )
    labels: SkipJsonSchema[str] = ""  # the classes in the model's file, as JSON; recorded by Ripieno
    interface: SkipJsonSchema[str] = ""  # likewise, the model's columns and preprocessing
