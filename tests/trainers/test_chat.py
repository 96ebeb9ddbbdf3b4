"""Fine-tuning on conversations and on answer spans, and generation from prompts."""

import json
import shutil
from pathlib import Path

import pytest

import ripieno
from ripieno import Split
from ripieno.orchestrator.runs.replay.model_export import export
from ripieno.orchestrator.spec import SpecInvalid
from ripieno.trainers import Context, load_task
from ripieno.trainers.standalone_predictor import read_conversation
from tests.support import raw_input_tasks as tasks
from tests.support.model_routes import LOOP, STILL, TRAIN, invoke, load_logged, predict, run, serve

pytestmark = pytest.mark.integration


REPLIES = {"good": "fine fine", "bad dull": "bad"}
EXAMPLE = Path(__file__).parents[2] / "examples/chat"


def converse(*texts):
    return [{"role": ("user", "assistant")[number % 2], "content": text} for number, text in enumerate(texts)]


def write_lines(name, rows):
    Path(name).write_text("".join(json.dumps(row) + "\n" for row in rows))


@pytest.fixture
def tiny(tmp_path, monkeypatch):
    from tests.support import huggingface_tasks

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    huggingface_tasks.checkpoints(tmp_path)
    write_lines("chat.jsonl", [{"messages": converse(*pair)} for pair in REPLIES.items()] * 12)
    return huggingface_tasks


ANSWER = "{% if m.role == 'assistant' %}{% generation %}{{ m.content }} [EOS]{% endgeneration %}{% else %}"
TEMPLATES = {
    "plain": (tasks.TEMPLATE, "good [EOS] bad [EOS]"),
    "tagged": (
        tasks.TEMPLATE.replace("{{ m.content }} [EOS]", ANSWER + "{{ m.content }}{% endif %}"),
        "good [EOS] bad [EOS]",
    ),
    "ends the text": (
        tasks.TEMPLATE.replace("a {% endif", "a {% else %}[MASK]{% endif"),
        "good [EOS] bad [EOS] [MASK]",
    ),
    "thinks in the last turn": (
        tasks.TEMPLATE.replace("{{ m.content", "{{ 'dull ' if loop.last and m.role == 'assistant' }}{{ m.content"),
        "good [EOS] dull bad [EOS]",
    ),
}


@pytest.mark.parametrize("name", TEMPLATES)
def test_only_the_assistants_tokens_have_labels(tiny, name):
    task, messages = tasks.Chat(), [{"role": "system", "content": "bad"}, *converse("good", "good", "bad", "bad")]
    task.chat_template, learned = TEMPLATES[name]
    batch = task.collate([{"messages": messages}, {"messages": converse("a", "a")}])
    assert batch["input_ids"][0].tolist() == task.tokenizer.apply_chat_template(messages)["input_ids"]
    assert [tiny.WORDS[token] for token in batch["labels"][0] if token >= 0] == learned.split()
    assert (batch["labels"][batch["attention_mask"] == 0] == -100).all()


@pytest.mark.parametrize(
    ("messages", "cause"),
    [
        (converse("good"), "assistant"),
        (converse("good " * 40, "fine"), "max_length"),
        ([{"speaker": "human", "value": "good"}], "role"),
        (None, "list"),
    ],
)
def test_a_conversation_that_teaches_nothing_is_named_before_training(tiny, messages, cause):
    rows = [{"messages": converse("good", "fine")}] * 40
    write_lines("chat.jsonl", [*rows, {"messages": messages}, *rows])
    with pytest.raises(SpecInvalid, match=f"row 41: .*{cause}"):
        run("Chat", train=STILL)


@pytest.mark.parametrize("task", ["Chat", "ChatAdapter"])
@pytest.mark.parametrize(
    "section",
    [
        {"train": TRAIN | {"epochs": 16}},
        {
            "search": TRAIN
            | {"epochs": 16, "trials": 2, "method": "grid", "space": {"optimizer.lr": {"choice": [1e-5, 0.02]}}}
        },
        {"federate": {"workers": 1, "clients": 2, "rounds": 4, "local": LOOP}},
    ],
    ids=lambda section: next(iter(section)),
)
def test_a_chat_model_answers_by_every_route(tiny, task, section, monkeypatch):
    from transformers import pipeline

    trained, answers = run(task, **section), list(REPLIES.values())
    monkeypatch.setattr(tasks.Chat, "chat_template", "")  # the model has its own
    write_lines("new.jsonl", [{"prompt": "good"}, {"messages": converse("bad dull")}])
    assert list(predict(task, trained, files="new.jsonl").prediction) == answers
    found = predict(task, trained)
    assert list(found.prediction) == list(found.target) == answers * 12

    export(trained.run, Path("runs"), Path("exported"))
    generated = pipeline("text-generation", "exported", tokenizer="exported")(
        converse("good"), do_sample=False, max_new_tokens=5
    )
    assert generated[0]["generated_text"][-1]["content"].strip() == answers[0]
    served, conversations = load_logged(trained), [converse(prompt) for prompt in REPLIES]
    rows = [{"messages": messages} for messages in conversations]
    assert invoke(served, rows[0]) == served.predict(conversations[0]) == served.predict("good") == answers[:1]
    assert invoke(served, {**rows[0], "max_new_tokens": 1}) == ["fine"]
    for body in ({"inputs": list(REPLIES)}, {"inputs": conversations}, {"inputs": rows}, {"dataframe_records": rows}):
        assert invoke(served, body)["predictions"] == answers


def test_roles_are_read_in_any_case():
    messages = [{"role": " User", "content": "Good"}, {"role": "ASSISTANT", "content": "bad"}]
    assert read_conversation(messages) == converse("Good", "bad")


def test_a_language_model_continues_the_prompts_of_a_file(tiny):
    task, prompts = "tests.support.huggingface_tasks:Speech", ["good", "bad films a"]
    trained, tokenizer = run(task, train=TRAIN), tiny.Speech().tokenizer
    write_lines("new.jsonl", [{"text": prompt} for prompt in prompts])
    for prompt, found in zip(prompts, predict(task, trained, files="new.jsonl").prediction, strict=True):
        ids = tokenizer(prompt, return_tensors="pt").input_ids
        assert found == tokenizer.decode(
            ripieno.load(trained.run).generate(ids, max_length=32)[0, ids.shape[1] :], True
        )


@pytest.mark.parametrize(
    ("answers", "span"),
    [
        ({"text": ["good films", "good"], "answer_start": [7, 7]}, [3, 5]),
        ([{"text": "good", "answer_start": 0}], [1, 1]),
        ({"text": [], "answer_start": []}, [0, 0]),
        ({"text": ["bad"], "answer_start": [58]}, [0, 0]),  # truncated away
    ],
)
def test_character_offsets_become_token_positions(tiny, answers, span):
    row = {"summary": "good", "text": f"good a good films {'a ' * 20}bad", "answers": answers}
    batch = tiny.Answers().collate([row])
    assert [int(batch["start_positions"]), int(batch["end_positions"])] == span
    with pytest.raises(ValueError, match=r"row 2.*answer_start"):
        tiny.Answers().collate([row, {**row, "answers": {"text": ["good"], "answer_start": [1]}}])


def test_an_answer_is_predicted_as_the_context_spells_it(tiny, monkeypatch):
    rows = [
        {"summary": "good", "text": "a Zürich  films bad", "answers": {"text": ["Zürich  films"], "answer_start": [2]}}
    ]
    monkeypatch.setattr(tiny, "films", lambda split: rows * 16)
    trained = run(task := "tests.support.huggingface_tasks:Answers", train=TRAIN)
    write_lines("new.jsonl", rows)
    served = load_logged(trained).predict([{name: rows[0][name] for name in ("text", "summary")}])
    assert list(predict(task, trained, files="new.jsonl").prediction) == served == ["Zürich  films"]


@pytest.fixture
def example(tmp_path, monkeypatch, hub):
    monkeypatch.chdir(shutil.copytree(EXAMPLE, tmp_path / "chat"))
    monkeypatch.syspath_prepend(tmp_path / "chat")
    monkeypatch.delenv("HF_HUB_OFFLINE", raising=False)


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_the_first_loss_equals_that_of_trl(example):
    trl, datasets = pytest.importorskip("trl"), pytest.importorskip("datasets")
    from ripieno.trainers import run_kind

    task = load_task("assistants:Library")
    context, rows = Context(task, seed=0), task.data(Split.TRAIN)
    weights = context.model({}).weights()
    params = {"model": {}, "epoch": 0, "block": 0, "batch_size": len(rows)}
    ours = run_kind("gradient", {"weights": weights}, params, context)[1]["loss"]

    tokenizer = load_task("assistants:Library").tokenizer  # TRL needs the template to mark the answers
    ending = "message['content'] + '<|im_end|>' + '\n'"
    assert f" + {ending}}}}}" in tokenizer.chat_template
    marked = (
        "}}{% if message.role == 'assistant' %}{% generation %}{{ E }}{% endgeneration %}{% else %}{{ E }}{% endif %}"
    )
    tokenizer.chat_template = tokenizer.chat_template.replace(f" + {ending}}}}}", marked.replace("E", ending))
    options = {
        "use_cpu": True,
        "bf16": False,
        "report_to": "none",
        "save_strategy": "no",
        "gradient_checkpointing": False,
    }
    config = trl.SFTConfig(
        "trl", assistant_only_loss=True, max_steps=1, per_device_train_batch_size=len(rows), **options
    )
    trainer = trl.SFTTrainer(
        task.model(), config, train_dataset=datasets.Dataset.from_list(rows), processing_class=tokenizer
    )
    assert max(len(row["messages"]) for row in rows) > 3
    assert ours == pytest.approx(trainer.train().training_loss, rel=1e-5)


@pytest.mark.soak
@pytest.mark.timeout(1800)
def test_two_merged_adapters_answer_through_a_real_server(example):
    from ripieno.trainers.yaml_reader import parse_yaml

    train, merge = (parse_yaml(Path(f"{name}.yaml").read_text()).data for name in ("train", "merge"))
    sources = [f"run:{run(f'assistants:{name}', train=train['train']).run}" for name in ("Library", "Pool")]
    merged = run(merge["task"], merge=merge["merge"] | {"sources": sources}, tracking={})
    with serve("models:/town@best", merged.tracking_uri) as post:
        assert "Mill" in post({"messages": converse("Where is the library?")}).json()[0]
        assert "dawn" in post({"inputs": ["When does the pool open?"]}).json()["predictions"][0]
