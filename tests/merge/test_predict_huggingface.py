"""The default predictions of `HuggingFaceTask`, against the transformers model called on one sample at a time."""

import json

import pytest
import torch

pytest.importorskip("transformers")

from ripieno import Split
from ripieno.trainers import Context, run_kind
from ripieno.trainers.tabular_files.prediction_table import decode_table
from tests.support import huggingface_tasks as tasks

pytestmark = pytest.mark.integration


class Completions(tasks.Speech):
    target = "summary"
    generation = {"max_new_tokens": 3}  # noqa: RUF012


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("checkpoints")
    tasks.checkpoints(folder)
    return folder


@pytest.fixture(autouse=True)
def work_in_folder(folder, monkeypatch):
    monkeypatch.chdir(folder)
    monkeypatch.setenv("HOME", str(folder))


ROWS = tasks.films(Split.TEST)


def predict(task, *, labeled):
    """Return the columns for the test rows, from the split or from a file with only the texts, and the model."""
    with open("new.jsonl", "w") as file:  # noqa: PTH123
        file.writelines(
            json.dumps({"id": n, **{column: row[column] for column in task.text}}) + "\n" for n, row in enumerate(ROWS)
        )
    context = Context(task, 0, evaluation_batch=7)
    params = {"model": {}, "split": "test", "count": len(ROWS), "files": [] if labeled else ["new.jsonl"]}
    rows = run_kind("predict_rows", {"weights": context.model({}).weights()}, params, context)[0]["rows"]
    return decode_table(rows).to_pydict(), context.model({}).module


def encode(task, row):
    return task.tokenizer(row["text"], truncation=True, return_tensors="pt")


@pytest.mark.parametrize("labeled", [True, False])
def test_a_classifier_gives_class_names(labeled):
    table, model = predict(task := tasks.Films(), labeled=labeled)
    expected = torch.cat([model(**encode(task, row)).logits.softmax(1) for row in ROWS]).detach()
    torch.testing.assert_close(torch.tensor(table["probabilities"]), expected)
    assert table["prediction"] == [model.config.id2label[int(index)] for index in expected.argmax(1)]
    assert table["target" if labeled else "id"] == ([row["label"] for row in ROWS] if labeled else [*range(len(ROWS))])


@pytest.mark.parametrize("labeled", [True, False])
def test_a_causal_model_continues_each_prompt_as_it_would_alone(labeled):
    table, model = predict(task := Completions(), labeled=labeled)
    for row, found in zip(ROWS, table["prediction"], strict=True):
        prompt = encode(task, row)["input_ids"]
        alone = model.generate(prompt, attention_mask=torch.ones_like(prompt), max_new_tokens=3, pad_token_id=9)
        assert found == task.tokenizer.decode(alone[0, prompt.shape[1] :], skip_special_tokens=True)


def test_a_language_model_without_targets_scores_each_text():
    table, model = predict(task := tasks.Speech(), labeled=True)
    texts = [encode(task, row)["input_ids"] for row in ROWS]
    assert table["loss"] == pytest.approx([model(ids, labels=ids).loss.item() for ids in texts], rel=1e-4)


@pytest.mark.parametrize(
    ("task", "target"),
    [(tasks.Topics, "topics"), (tasks.Tags, "tags"), (tasks.Summaries, "summary"), (tasks.Answers, "")],
)
def test_other_heads_predict_with_and_without_labels(task, target):
    labeled, unlabeled = (predict(task(), labeled=labeled)[0] for labeled in (True, False))
    assert labeled.get("target") == ([row[target] for row in ROWS] if target else None)
    assert "target" not in unlabeled
    if task is tasks.Tags:  # without labels, every piece of a word has a tag
        assert [*map(len, unlabeled["prediction"])] == [*map(len, unlabeled["tokens"])]
        assert [tags[0] for tags in unlabeled["prediction"]] == [tags[0] for tags in labeled["prediction"]]
    else:
        assert unlabeled["prediction"] == labeled["prediction"]
