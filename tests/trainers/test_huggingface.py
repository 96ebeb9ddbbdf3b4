"""HuggingFaceTask against transformers' Trainer, pipelines and MLflow."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterator
from contextlib import chdir
from itertools import product
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch.utils.data import Subset

import ripieno
from ripieno import Split
from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runs.replay.model_export import export
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.spec import SpecInvalid
from ripieno.trainers import Context, TrainersError
from ripieno.trainers.rng_seeding import derive_seed, seed_rngs
from ripieno.trainers.yaml_reader import parse_yaml
from tests.support.digits_runs import open_inline_pool

pytestmark = pytest.mark.integration


CPU = torch.device("cpu")
TRAIN = {"workers": 1, "batch_size": 8, "epochs": 2, "optimizer": {"name": "sgd", "lr": 0.1}}


@pytest.fixture(scope="module")
def tasks(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    from tests.support import huggingface_tasks

    with chdir(tmp_path_factory.mktemp("checkpoints")):
        huggingface_tasks.checkpoints(Path())
        yield huggingface_tasks


def train(name: str, state: Path, tracking: Any = None, **options: Any) -> Outcome:
    task = name if ":" in name else f"tests.support.huggingface_tasks:{name}"
    spec = {"task": task, "state": str(state), "tracking": tracking or {"enabled": False}, "train": TRAIN | options}
    outcome = start(check(spec), open_pool=open_inline_pool)
    assert outcome.outcome == "done", outcome.reason
    return outcome


@pytest.mark.soak
@pytest.mark.alone
@pytest.mark.parametrize("name", ["Films", "Decoder", "Tags", "Speech", "SpeechAdapter", "Summaries"])
def test_rebatching_keeps_the_weights(tasks: Any, tmp_path: Path, name: str) -> None:
    plain = train(name, tmp_path)
    outcome = train(name, tmp_path, rebatch=True)
    torch.testing.assert_close(load_file(outcome.model_file), load_file(plain.model_file), rtol=0, atol=1e-4)
    assert outcome.weights_sha256 != plain.weights_sha256


@pytest.mark.soak
@pytest.mark.parametrize("name", ["Answers", "Masked"])  # a softmax over the padding too; random masks
def test_rebatching_is_refused_if_it_changes_the_loss(tasks: Any, tmp_path: Path, name: str) -> None:
    with pytest.raises(SpecInvalid, match=r"train\.rebatch.*weighted mean"):
        train(name, tmp_path, rebatch=True)


def make_reference_batch(name: str, tokenizer: Any, rows: list[dict[str, Any]]) -> Any:
    """Prepare a batch as transformers' task guides do."""
    import transformers

    tokenizer.padding_side = "right"
    features = [dict(tokenizer(row["text"])) for row in rows]
    if name == "Films":
        features = [{**one, "label": int(row["label"] == "liked")} for one, row in zip(features, rows, strict=True)]
        return transformers.DataCollatorWithPadding(tokenizer)(features)
    if name == "Tags":
        for one in features:  # the first word is the verdict, and "##s" continues a word
            one["labels"] = [1, *(-100 if token == 10 else 0 for token in one["input_ids"][1:])]
        return transformers.DataCollatorForTokenClassification(tokenizer)(features)
    if name == "Summaries":
        features = [dict(tokenizer(row["text"], text_target=row["summary"])) for row in rows]
        return transformers.DataCollatorForSeq2Seq(tokenizer)(features)
    return transformers.DataCollatorForLanguageModeling(tokenizer, mlm=name == "Masked")(features)


@pytest.mark.parametrize("name", ["Films", "Tags", "Masked", "Speech", "Summaries"])
def test_losses_and_weights_equal_those_of_the_trainer(tasks: Any, tmp_path: Path, name: str) -> None:
    import transformers

    from ripieno.trainers import run_kind

    task = getattr(tasks, name)()
    context, rows = Context(task, seed=0), task.data(Split.TRAIN)
    common = {"model": {}, "optimizer": TRAIN["optimizer"]}
    state = dict(run_kind("init", {}, common, context)[0])  # type: ignore[arg-type]
    tokenizer, reference = getattr(tasks, name)().tokenizer, context.new_model({}).module
    ours, batches = [], []
    for step, (epoch, block) in enumerate(product(range(2), range(3))):
        params: Any = {**common, "epoch": epoch, "block": block, "batch_size": 8}
        computed, metrics = run_kind("gradient", state, params, context.for_work(step))
        params |= {"gradients": [0], "samples": [8], "clip_norm": None, "keep_mean": False}
        state = dict(run_kind("aggregate", {**state, "gradient.0": computed["gradient"]}, params, context)[0])
        ours.append(metrics["loss"])
        chosen = context.order(epoch)[8 * block :][:8]
        seed = derive_seed(derive_seed(0, "transforms", epoch), chosen.numpy().tobytes().hex(), 0)
        with seed_rngs(seed, CPU):  # the same masks
            batches.append(make_reference_batch(name, tokenizer, [rows[index] for index in chosen]))

    arguments = transformers.TrainingArguments(
        str(tmp_path),
        per_device_train_batch_size=1,
        num_train_epochs=1,
        optim="sgd",
        learning_rate=0.1,
        lr_scheduler_type="constant",
        max_grad_norm=0,
        logging_steps=1,
        save_strategy="no",
        report_to="none",
        use_cpu=True,
    )
    if name == "Speech":
        vars(reference)["loss_type"] = "ForCausalLM"  # or the Trainer counts GPT-2's first tokens
    upcoming = iter(batches)
    trainer = transformers.Trainer(reference, arguments, lambda _: dict(next(upcoming)), [0] * len(batches))
    trainer.train()
    assert ours == pytest.approx([entry["loss"] for entry in trainer.state.log_history if "loss" in entry], rel=1e-5)
    torch.testing.assert_close(context.model({}).layout.to_state_dict(state["weights"]), dict(reference.state_dict()))


def test_the_loss_does_not_depend_on_padding_or_the_checkpoints_dtype(tasks: Any, tmp_path: Path) -> None:
    outcome = train("Speech", tmp_path, workers=2)
    model, task = ripieno.load(outcome.run, state=tmp_path), tasks.Speech()
    texts = [torch.tensor([task.tokenizer(row["text"])["input_ids"]]) for row in task.data(Split.TEST)]
    total = sum(model(text, labels=text).loss.item() * (text.numel() - 1) for text in texts)
    assert outcome.metrics["test_loss"] == pytest.approx(total / sum(text.numel() - 1 for text in texts), rel=1e-5)
    assert replay(outcome.folder).same
    for dtype in ("bfloat16", "float16"):
        task.checkpoint = f"gpt-{dtype}"
        torch.testing.assert_close(task.model().state_dict(), tasks.Speech().model().state_dict())
        assert task.model(dtype=dtype).dtype is getattr(torch, dtype)


@pytest.mark.parametrize("name", ["Speech", "SpeechAdapter", "Summaries"])
def test_evaluation_keeps_no_cache_and_leaves_the_configuration(tasks: Any, name: str) -> None:
    task, caches = getattr(tasks, name)(), []
    model, batch = task.model().eval(), task.collate(tasks.films(Split.TEST)[:4])
    model.register_forward_hook(lambda module, inputs, outputs: caches.append(outputs.past_key_values))
    with torch.no_grad():
        assert task.metrics(model, batch)["loss"].mean.item() == pytest.approx(model(**batch).loss.item())
    assert [cache is not None for cache in caches] == [False, True]


def test_a_completion_is_learned_without_its_prompt(tasks: Any) -> None:
    task = tasks.Speech()
    task.target = "summary"
    batch = task.collate([{"text": "good film", "summary": "a good"}, {"text": "bad", "summary": "bad"}])
    assert batch["input_ids"].tolist() == [[2, 7, 6, 2, 9], [4, 4, 9, 9, 9]]
    assert batch["labels"].tolist() == [[-100, -100, 6, 2, 9], [-100, 4, 9, -100, -100]]


@pytest.mark.parametrize(
    ("name", "model"),
    [
        ("Films", {"id2label": {0: "unseen", 1: "liked", 2: "disliked"}}),
        ("Decoder", {}),
        ("Topics", {}),
        ("FilmsAdapter", {}),
    ],
)
def test_an_exported_pipeline_scores_what_the_run_reported(
    tasks: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, model: Any
) -> None:
    from transformers import pipeline

    outcome = train(name, tmp_path, model=model, epochs=6, optimizer={"name": "adamw", "lr": 0.02})
    rows = tasks.films(Split.TEST)
    monkeypatch.setattr(tasks, "films", None)  # the class names come from the model file
    export(outcome.run, tmp_path, tmp_path / "out")
    classify: Any = pipeline("text-classification", str(tmp_path / "out"), top_k=None)
    assert len(classify.tokenizer) == len(tasks.WORDS)
    scores = [{one["label"]: one["score"] for one in classify([row["text"]])[0]} for row in rows]
    if name == "Topics":
        likelihoods = [
            [p if n in row["topics"] else 1 - p for n, p in probabilities.items()]
            for probabilities, row in zip(scores, rows, strict=True)
        ]
        right = [min(probabilities) > 0.5 for probabilities in likelihoods]
    else:
        likelihoods = [[probabilities[row["label"]]] for probabilities, row in zip(scores, rows, strict=True)]
        right = [
            max(probabilities.values()) == probabilities[row["label"]]
            for probabilities, row in zip(scores, rows, strict=True)
        ]
    assert outcome.metrics["test_loss"] == pytest.approx(-torch.tensor(likelihoods).log().mean().item(), abs=1e-5)
    assert outcome.metrics["test_accuracy"] == pytest.approx(sum(right) / len(rows))


@pytest.mark.parametrize(
    ("name", "row", "fragment"),
    [
        ("Films", {"text": "good", "label": "loved"}, "'loved'"),
        ("Films", {"text": "good", "label": None}, "'label'"),
        ("Films", {"text": None, "label": "liked"}, "'text'"),
        ("Films", {"review": "good", "label": "liked"}, "('review',)"),
        ("Summaries", {"text": "good"}, "target ="),
        ("Tags", {"words": ["good", "film"], "tags": ["O"]}, "2 words"),
        ("Answers", {"summary": "a", "text": "good"}, "start_positions"),
    ],
)
def test_invalid_rows_are_refused(tasks: Any, name: str, row: dict[str, Any], fragment: str) -> None:
    with pytest.raises(ValueError, match=re.escape(fragment)):
        getattr(tasks, name)().collate([row])


def make_task(base: type, rows: Any = (), **attributes: Any) -> Any:
    return type("Made", (base,), {"data": lambda self, split: rows, **attributes})()


@pytest.mark.parametrize(
    ("attributes", "row", "fragment"),
    [
        ({"text": ("a", "b", "c")}, {"a": "a", "b": "good", "c": "film", "label": 0}, "two columns"),
        ({"max_length": 2}, {"input_ids": [6, 2, 7], "label": 0}, "max_length"),
        ({}, {"text": "good", "label": [0, 2]}, "class ids"),
        ({}, {"text": "good", "label": float("nan")}, "no label"),
        ({"classes": (1, 2, 3)}, {"text": "good", "label": 0}, "label 0"),
        ({"head": "AutoModelForCausalLM"}, {"messages": [{"role": "user", "content": "a"}]}, "apply_chat_template"),
    ],
)
def test_an_input_that_would_be_dropped_or_misread_is_refused(
    tasks: Any, attributes: Any, row: dict[str, Any], fragment: str
) -> None:
    with pytest.raises(ValueError, match=fragment):
        make_task(tasks.Films, [row], **attributes).collate([row])


@pytest.mark.parametrize(
    ("labels", "outputs", "loss"),
    [
        ([0, 3, 1, 2], 4, torch.nn.functional.cross_entropy),
        ([[3.5, -2.0], [0.5, 1.0]], 2, torch.nn.functional.mse_loss),
        ([[0.0, 1.0, 0.5], [1.0, 1.0, 0.0]], 3, torch.nn.functional.binary_cross_entropy_with_logits),
    ],
)
def test_numeric_labels_choose_the_head_and_the_loss(tasks: Any, labels: Any, outputs: int, loss: Any) -> None:
    rows = [{"text": "good film", "label": label} for label in labels]
    task = make_task(tasks.Films, rows)
    model, batch = task.model(), task.collate(rows)
    logits = model(**batch).logits
    assert logits.shape[1] == outputs
    torch.testing.assert_close(task.loss(model, batch).mean, loss(logits, torch.tensor(labels)))


@pytest.mark.parametrize(
    ("classes", "labels", "ids"),
    [
        (("1", "2", "3"), [1, 2, 2], [0, 1, 1]),
        ((1, 2, 3), ["3", 1], [2, 0]),
        ((-1, 1), [1, -1], [1, 0]),
        (("1 star", "2 stars"), [1, 0], [1, 0]),
    ],
)
def test_integer_labels_map_to_class_ids_if_classes_are_integers(tasks, classes, labels, ids):
    rows = [{"text": "good", "label": label} for label in labels]
    task = make_task(tasks.Films, rows, classes=classes)
    model, batch = task.model(), task.collate(rows)
    assert batch["labels"].tolist() == ids
    assert [model.config.id2label[index] for index in ids] == [str(classes[index]) for index in ids]
    assert task.loss(model, batch).weight == len(ids)


@pytest.mark.parametrize(("labels", "config"), [([1, -1], {}), ([1, 5], {"num_labels": 5}), ([0, 2020], {})])
def test_a_label_that_is_no_class_id_is_named(tasks, labels, config):
    rows = [{"text": "good", "label": label} for label in labels]
    task = make_task(tasks.Films, rows)
    with pytest.raises(ValueError, match=f"label {labels[1]}.*classes"):
        task.loss(task.model(**config), task.collate(rows))


@pytest.mark.parametrize(
    ("side", "completion", "ids", "prompt_length"),
    [
        ("right", "bad", [2, 7, 7, 7, 4, 9], 4),
        ("left", "bad", [7, 7, 7, 6, 4, 9], 4),
        ("right", "bad " * 9, [2, 7, 7, 4, 4, 4], 3),
    ],
)
def test_a_long_prompt_is_truncated_to_fit_its_completion(tasks, caplog, side, completion, ids, prompt_length):
    task = make_task(tasks.Speech, target="summary", max_length=6)
    task.tokenizer.truncation_side = side
    batch = task.collate([{"text": f"good {'film ' * 9} a", "summary": completion}] * 2)
    assert batch["input_ids"][0].tolist() == ids
    assert batch["labels"][0].tolist() == [-100] * prompt_length + ids[prompt_length:]
    assert sum("max_length" in message for message in caplog.messages) == 1


@pytest.mark.parametrize("other", ["Café", "café ", "cafe\u0301"])
def test_two_spellings_of_a_label_are_two_classes_only_if_listed(tasks: Any, other: str) -> None:
    rows = [{"text": "good", "label": label} for label in ("café", other)]
    with pytest.raises(ValueError, match=r"labels .+ and .+`classes`"):
        make_task(tasks.Films, rows).model()
    assert make_task(tasks.Films, rows, classes=("café", other)).collate(rows)["labels"].tolist() == [0, 1]


def test_float_labels_are_not_regressed_onto_several_classes(tasks: Any) -> None:
    with pytest.raises(ValueError, match="integers"):
        make_task(tasks.Films, [{"text": "good", "label": 1.0}]).model(num_labels=2)


@pytest.mark.parametrize("labels", [{}, {"labels": [-100, -100, 6, 2, 7]}])
def test_tokenized_rows_lose_their_left_padding(tasks: Any, labels: Any) -> None:
    batch = tasks.Speech().collate([{"input_ids": [9, 9, 6, 2, 7], "attention_mask": [0, 0, 1, 1, 1], **labels}])
    assert batch["input_ids"].tolist() == batch["labels"].tolist() == [[6, 2, 7]]


def test_random_draws_in_the_data_do_not_change_the_initial_weights(tasks: Any) -> None:
    task = make_task(tasks.Films, data=lambda self, split: Subset(tasks.films(split), torch.randperm(24).tolist()))
    models = []
    for _ in range(2):  # only the first call reads the data
        with seed_rngs(0, CPU):
            models.append(task.model().state_dict())
    torch.testing.assert_close(*models)


def test_a_causal_head_on_a_model_that_would_copy_its_input_is_refused(tasks: Any) -> None:
    import transformers

    with pytest.raises(ValueError, match="AutoModelForMaskedLM"):
        make_task(tasks.Speech, checkpoint="bert").model()
    assert make_task(tasks.Speech, checkpoint="bert").model(is_decoder=True).config.is_decoder
    size: Any = {"vocab_size": 11, "d_model": 16, "encoder_layers": 1, "decoder_layers": 1}
    bart: Any = transformers.BartForConditionalGeneration(transformers.BartConfig(**size))
    bart.save_pretrained("bart")
    with pytest.raises(ValueError, match="AutoModelForSeq2SeqLM"):
        make_task(tasks.Speech, checkpoint="bart").model()


def test_words_get_the_tokens_that_a_pipeline_gives_them(tasks: Any) -> None:
    import transformers

    vocabulary = ["<s>", "<pad>", "</s>", "<unk>", "<mask>", "a", "b", "Ġ", "Ġa", "Ġb"]
    ids = {token: index for index, token in enumerate(vocabulary)}
    merges: Any = [("Ġ", "a"), ("Ġ", "b")]
    tokenizer = transformers.RobertaTokenizer(ids, merges)
    rows = [{"words": ["a", "ba", "a"], "tags": ["X", "Y", "X"]}]
    batch = make_task(tasks.Tags, rows, tokenizer=tokenizer).collate(rows)
    assert batch["input_ids"].tolist() == [tokenizer("a ba a")["input_ids"]]
    assert batch["labels"].tolist() == [[-100, 0, 1, -100, 0, -100]]


def test_the_string_no_is_rejected_for_trust_remote_code(tasks: Any, tmp_path: Path) -> None:
    with pytest.raises(SpecInvalid, match=r"train\.model\.trust_remote_code"):
        train("Films", tmp_path, model={"trust_remote_code": "no"})


@pytest.mark.parametrize(("config", "key"), [({"num_labels": 3}, "num_labels"), ({"id2label": {0: "a"}}, "id2label")])
def test_a_configuration_that_contradicts_the_labels_is_refused(tasks: Any, config: Any, key: str) -> None:
    with pytest.raises(ValueError, match=key):
        tasks.Films().model(**config)


def test_an_adapter_is_stored_without_its_base(tasks: Any, tmp_path: Path) -> None:
    first = train("SpeechAdapter", tmp_path)
    assert first.model_file is not None
    assert all("lora" in name for name in load_file(first.model_file))
    second = train("SpeechAdapter", tmp_path, start=f"run:{first.run}", optimizer={"name": "sgd", "lr": 1e-30})
    assert second.metrics["test_loss"] == first.metrics["test_loss"]
    base = tasks.Speech().model()
    base.lm_head.weight.data += 1
    base.save_pretrained(tmp_path / "gpt")
    with chdir(tmp_path), pytest.raises((TrainersError, BadInput), match="different base weights"):
        ripieno.load(first.run, state=tmp_path)


@pytest.mark.parametrize(
    "name", ["Films", "Topics", "Tags", "Answers", "Masked", "Summaries", "SpeechAdapter", "FilmsAdapter"]
)
def test_the_mlflow_model_loads_and_accepts_text(tasks: Any, tmp_path: Path, name: str) -> None:
    import mlflow.pyfunc
    from mlflow.entities import LoggedModel, LoggedModelStatus

    from ripieno.orchestrator.tracking.transformers_flavor import export_text_model

    task, folder = getattr(tasks, name)(), tmp_path / "model"
    logged = LoggedModel("0", "m-1", "model", tmp_path.as_uri(), 0, 0, status=LoggedModelStatus.PENDING)
    export_text_model(task, task.model(), folder, logged)
    texts: Any = ["good [MASK]", "bad film [MASK] a film" + " a film" * (50 if name == "Films" else 0)]
    if name == "Answers":
        texts = [{"summary": "good", "text": text} for text in texts]
    predicted = mlflow.pyfunc.load_model(str(folder)).predict(texts, {"max_new_tokens": 3})
    assert len(predicted) == 2
    if name.startswith("Films"):
        assert set(predicted["label"]) <= {"liked", "disliked"}
    if name == "Answers":
        assert all(answer and answer in row["text"] for answer, row in zip(predicted, texts, strict=True))
    weights = {file.name for file in folder.rglob("*.safetensors")}
    assert weights == {"adapter_model.safetensors" if name == "SpeechAdapter" else "model.safetensors"}


@pytest.mark.soak
@pytest.mark.alone
@pytest.mark.timeout(900)
@pytest.mark.usefixtures("hub")
def test_a_csv_fine_tune_is_exported_and_registered(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Runs the task and the spec of the manual."""
    import mlflow.pyfunc
    from transformers import pipeline

    errors = {
        "billing": ["I was charged twice for {}", "refund {}, please"],
        "delivery": ["{} never arrived", "the courier left {} at the wrong endpoint"],
        "defect": ["{} does not turn on", "there is a crack in {}"],
    }
    things = {
        "train": ["the lamp", "my phone", "a desk", "the oven"],
        "validation": ["my bike"],
        "test": ["it", "a TV"],
    }
    rows = {
        split: [(text.format(thing), label) for thing in some for label, texts in errors.items() for text in texts]
        for split, some in things.items()
    }
    for split, some in rows.items():
        with (tmp_path / f"{split}.csv").open("w", newline="") as file:
            csv.writer(file).writerows([("text", "label"), *some])
    page = (Path(__file__).parents[2] / "docs/pages/huggingface.md").read_text()
    (tmp_path / "tickets.py").write_text(page.split("```py\n")[1].partition("```")[0])
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delenv("HF_HUB_OFFLINE", raising=False)
    uri, spec = f"sqlite:///{tmp_path}/mlflow.db", parse_yaml(page.split("```yml\n")[1].partition("```")[0]).data
    outcome = train("tickets:Tickets", tmp_path / "runs", {"uri": uri}, **spec["train"])
    assert ("registered", "models:/tickets@best") in outcome.rows
    assert outcome.metrics["test_accuracy"] > 0.6

    export(outcome.run, tmp_path / "runs", tmp_path / "tuned")
    mlflow.set_tracking_uri(uri)
    mlflow.set_registry_uri(uri)
    served = mlflow.pyfunc.load_model("models:/tickets@best")
    texts, labels = (list(column) for column in zip(*rows["test"], strict=True))
    exported: Any = pipeline("text-classification", "tuned")(texts)
    for predicted in ([one["label"] for one in exported], served.predict(texts)["label"]):
        right = sum(one == label for one, label in zip(predicted, labels, strict=True))
        assert right / len(labels) == pytest.approx(outcome.metrics["test_accuracy"])
    assert list(served.predict(texts)["score"]) == pytest.approx([one["score"] for one in exported], rel=1e-4)
    assert len(served.predict(["late", "it is late and " * 500])) == 2
