"""Export of a transformers model that takes raw text, conversations, images or audio. Writer process only."""

from __future__ import annotations

from collections.abc import Mapping
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import mlflow.pyfunc
import torch
from mlflow.entities import LoggedModel
from mlflow.models import Model, ModelSignature
from mlflow.types import ColSpec, ParamSchema, ParamSpec, Schema
from msgspec.structs import replace

from ripieno.orchestrator.tracking.pytorch_flavor import (
    add_predictor,
    describe_model,
    make_column_signature,
    pin_requirements,
    write_environment,
)
from ripieno.trainers import Task
from ripieno.trainers.model_interface import ModelInterface
from ripieno.trainers.standalone_predictor import has_one_score
from ripieno.trainers.tasks.example_model_inputs import Call
from ripieno.trainers.tasks.huggingface import get_objective
from ripieno.trainers.tasks.huggingface_export import (
    find_tokenizer,
    fits_base_checkpoint,
    get_base,
    is_adapter,
    save_pretrained,
)
from ripieno.trainers.weights.exported_model import save_interface

PIPELINES = {
    "classification": "text-classification",
    "tagging": "token-classification",
    "masked": "fill-mask",
    "causal": "text-generation",
}
"""The pipeline for each objective that has one. Other objectives use `standalone_predictor`, as chat does."""

MAX_NEW_TOKENS = 64
PAIR = ("text", "text_pair")
LABEL_AND_SCORE = Schema([ColSpec("string", "label"), ColSpec("double", "score")])


def is_text_model(task: Task, model: Any) -> bool:
    """Return whether this is a transformers or peft model with a known objective and a tokenizer."""
    base = get_base(model)
    known = get_objective(type(base).__name__) and getattr(base, "main_input_name", "") == "input_ids"
    return bool(known) and find_tokenizer(task, model) is not None


def export_text_model(
    task: Task, model: Any, folder: Path, logged: LoggedModel, checked: set[bool] | None = None
) -> None:
    """Write the model with its tokenizer, load it again, and check it on two batch shapes. Modifies `model`.

    A peft model is stored as its adapter and the name of its base. If the base checkpoint does not fit the adapter as
    it is, or there is no pipeline for it, the adapter is merged into the base instead.

    Args:
        checked: Shared by models that differ only in their weights. Of those, the first one with a merged adapter is
            checked, and the first one without. This call adds its case.
    """
    objective, tokenizer = get_objective(type(get_base(model)).__name__), find_tokenizer(task, model)
    ids = torch.arange(14).view(2, 7) % len(tokenizer)
    interface = task._trained
    is_chat = interface.kind == "chat"
    has_pipeline = objective in PIPELINES and not is_chat
    merges = is_adapter(model) and not (has_pipeline and fits_base_checkpoint(model))
    model = model.float() if merges else model  # a 16-bit base would round the adapter's update away
    checked = set() if checked is None else checked
    expected = [] if merges in checked else [(batch, _compute_logits(model, batch)) for batch in (ids, ids[:1, 2:])]
    model = model.merge_and_unload() if merges else model
    columns = getattr(task, "text", ()) if objective in ("classification", "answering", "seq2seq") else ()
    pair = isinstance(columns, tuple) and len(columns) == 2
    names = (PAIR if objective in PIPELINES else columns) if pair else (None,)
    generates = objective in ("causal", "seq2seq")
    signature = ModelSignature(
        None if is_chat else Schema([ColSpec("string", name) for name in names]),  # prompts or conversations
        LABEL_AND_SCORE if objective == "classification" else Schema([ColSpec("string")]),
        ParamSchema(
            [ParamSpec("max_new_tokens", "integer", interface.generation.get("max_new_tokens") or MAX_NEW_TOKENS)]
        )
        if generates
        else None,
    )
    mlmodel = describe_model(logged, signature)
    if has_pipeline:
        _save_pipeline(model, tokenizer, objective, folder, mlmodel, interface.generation)
    else:
        interface = (
            interface if is_chat else replace(interface, kind="text", columns=[name or "text" for name in names])
        )
        _save_with_predictor(task, model, interface, folder, mlmodel)
    if merges in checked:
        return

    loaded = mlflow.pyfunc.load_model(str(folder))
    for batch, logits in expected:
        rounding = 1e-3 * max(1.0, float(logits.nan_to_num(0, 0, 0).abs().max()))
        torch.testing.assert_close(
            _compute_logits(loaded.get_raw_model().model, batch), logits, rtol=1e-2, atol=rounding
        )
    mask = f" {tokenizer.mask_token}" if objective == "masked" else ""
    for texts in ([f"a{mask}"], [f"a short text{mask}", f"a second text that is longer{mask}"]):
        rows: Any = [dict.fromkeys(names, text) for text in texts] if pair else texts
        loaded.predict(rows, {"max_new_tokens": 1} if generates else None)
    checked.add(merges)


def _save_pipeline(
    model: Any, tokenizer: Any, objective: str, folder: Path, mlmodel: Model, generation: Mapping[str, Any]
) -> None:
    options: dict[str, Any] = {"truncation": True} if objective == "classification" else {**generation}
    if objective == "classification" and not has_one_score(model.config):
        options["top_k"] = None
    if objective == "tagging":  # by default "O" is left out, and MLflow fails on a text that has no other tag
        options["ignore_labels"] = []
    local_base = is_adapter(model) and Path(model.name_or_path).is_dir()
    import_module("mlflow.transformers").save_model(
        {"model": model, "tokenizer": tokenizer},
        str(folder),
        task=PIPELINES[objective],
        mlflow_model=mlmodel,
        pip_requirements=pin_requirements("transformers", *(["peft"] if is_adapter(model) else [])),
        model_config=options,
        base_model_path=model.name_or_path if local_base else None,
    )


def export_classifier(task: Task, model: Any, example: Call, folder: Path, logged: LoggedModel) -> None:
    """Add the `mlflow.pyfunc` flavor of an image or audio classifier or of an ensemble, and check it on `example`.

    Modifies `model`.
    """
    with torch.no_grad():
        expected = model(*example.args, **example.kwargs).logits
    mlmodel = Model.load(str(folder)) if folder.exists() else describe_model(logged, None)
    interface = task._trained
    mlmodel.signature = make_column_signature(interface, named=False)
    if interface.kind == "text":  # an ensemble takes the requests of its members' pipeline
        names = PAIR if len(interface.columns) == 2 else (None,)
        interface = replace(interface, columns=[name or "text" for name in names])
        mlmodel.signature = ModelSignature(Schema([ColSpec("string", name) for name in names]), LABEL_AND_SCORE)
    _save_with_predictor(task, model.merge_and_unload() if is_adapter(model) else model, interface, folder, mlmodel)
    with torch.no_grad():
        actual = mlflow.pyfunc.load_model(str(folder)).get_raw_model().model(*example.args, **example.kwargs).logits
    torch.testing.assert_close(actual, expected, rtol=1e-2, atol=1e-3)


def _save_with_predictor(task: Task, model: Any, interface: ModelInterface, folder: Path, mlmodel: Model) -> None:
    save_pretrained(task, model, folder / "model")
    save_interface(interface, folder / "model")
    packages = {"image": ["pillow", *["torchvision"] * bool(find_spec("torchvision"))], "audio": ["scipy"]}
    write_environment(folder, "transformers", *packages.get(interface.kind, ()))
    add_predictor(mlmodel, folder, "model")
    mlmodel.save(str(folder / "MLmodel"))


@torch.no_grad()
def _compute_logits(model: Any, ids: torch.Tensor) -> torch.Tensor:
    decoder = {"decoder_input_ids": ids} if model.config.is_encoder_decoder else {}
    logits: torch.Tensor = model.eval()(input_ids=ids, attention_mask=torch.ones_like(ids), **decoder)[0]
    return logits.float()
