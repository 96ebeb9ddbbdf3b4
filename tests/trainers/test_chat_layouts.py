"""Tool calls, turn weights and ShareGPT rows reach the chat template as their file has them."""

import json
import shutil
from pathlib import Path

import pyarrow as pa
import pytest
import torch
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from ripieno.data import ArrowData, read_table
from ripieno.huggingface import HuggingFaceTask
from ripieno.orchestrator.runs.replay.model_export import export
from ripieno.trainers.standalone_predictor import Predictor
from tests.support.model_routes import STILL, invoke, load_logged, predict, run

pytestmark = pytest.mark.integration


END = "<end>"
BODY = "{{ m.content }}{{ m.tool_calls | tojson if m.tool_calls }}<end>"
LOOP = "{{ tools | tojson if tools }}{% for m in messages %}TURN{% endfor %}{{ 'assistant:' if add_generation_prompt }}"
TAGGED = "{% if m.role == 'assistant' %}{% generation %}A{% endgeneration %}{% else %}A{% endif %}"
TEMPLATES = {
    "plain": LOOP.replace("TURN", "{{ m.role }}:" + BODY),
    "tagged": LOOP.replace("TURN", "{{ m.role }}:" + TAGGED.replace("A", BODY)),
    "tagged with the header": LOOP.replace("TURN", TAGGED.replace("A", "{{ m.role }}:" + BODY)),
    "whole messages": LOOP.replace("TURN", "{{ m.role }}:{{ m | tojson }}<end>"),
    "concatenates": LOOP.replace("TURN", "{{ m.role + ':' + m.content }}<end>"),
}

TEXTS = st.text(st.characters(codec="utf-8"), max_size=4)
SCALARS = st.none() | st.booleans() | st.integers(-(2**70), 2**70) | st.floats(allow_nan=False) | TEXTS
KEYS = st.sampled_from(["a", "b", "type", "role"]) | TEXTS
VALUES = st.recursive(
    st.sampled_from([20, 20.0, None, [], {}]) | SCALARS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(KEYS, inner, max_size=3),
    max_leaves=6,
)
OBJECTS = st.dictionaries(KEYS, VALUES, max_size=3)


class Letters(HuggingFaceTask):
    checkpoint = "letters"
    head = "AutoModelForCausalLM"
    chat_template = TEMPLATES["plain"]
    generation = {"max_new_tokens": 12, "do_sample": False}  # noqa: RUF012

    def data(self, split):
        return read_table("chat.jsonl").to_pylist()


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory):
    """A tiny model with one token per byte, whose answers depend on every token of the prompt."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers
    from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast

    folder = tmp_path_factory.mktemp("letters")
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    letters = Tokenizer(models.BPE({letter: index for index, letter in enumerate(alphabet)}, []))
    letters.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    letters.decoder = decoders.ByteLevel()
    PreTrainedTokenizerFast(tokenizer_object=letters, eos_token=END).save_pretrained(folder)
    torch.manual_seed(0)
    size = {"vocab_size": 257, "n_embd": 8, "n_layer": 1, "n_head": 1, "n_positions": 8192}
    config = GPT2Config(**size, bos_token_id=256, eos_token_id=256, initializer_range=1.0)
    GPT2LMHeadModel(config).save_pretrained(folder)
    return folder


@pytest.fixture
def task(checkpoint, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    shutil.copytree(checkpoint, "letters")
    return Letters()


def write_lines(name, rows):
    Path(name).write_text("".join(json.dumps(row) + "\n" for row in rows))
    return name


def say(role, content, **others):
    return {"role": role, "content": content, **others}


def make_row(arguments, parameters):
    calls = [{"type": "function", "function": {"name": "f", "arguments": arguments}}]
    messages = [say("user", "?"), say("assistant", "", tool_calls=calls), say("tool", "7"), say("assistant", "!")]
    return {"messages": messages, "tools": [{"type": "function", "function": {"name": "f", "parameters": parameters}}]}


def render(task, row):
    return task.tokenizer.apply_chat_template(row["messages"], tools=row.get("tools"), tokenize=False)


def read_trained(task, row):
    return task.tokenizer.decode(task.collate([row])["input_ids"][0])


def read_learned(task, row):
    labels = task.collate([row])["labels"][0]
    return task.tokenizer.decode(labels[labels != -100])


@settings(max_examples=40, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(pairs=st.lists(st.tuples(OBJECTS, OBJECTS), min_size=2, max_size=5), cut=st.integers(1, 4))
def test_any_json_value_reaches_the_template_unchanged(task, tmp_path_factory, monkeypatch, pairs, cut):
    monkeypatch.setattr("ripieno.trainers.tabular_files.json_reader.CHUNK_RECORDS", 2)
    task.tokenizer.chat_template = TEMPLATES["whole messages"]
    rows = [make_row(*pair) for pair in pairs]
    folder = tmp_path_factory.mktemp("rows")
    files = [write_lines(folder / f"{n}.jsonl", part) for n, part in enumerate((rows[:cut], rows[cut:])) if part]
    expected = [render(task, json.loads(line)) for file in files for line in file.read_text().splitlines()]
    mapped = ArrowData(files, transform=lambda messages, tools: {"messages": messages, "tools": tools})
    for data in (read_table(files).to_pylist(), mapped):
        assert [read_trained(task, data[index]) for index in range(len(rows))] == expected


def test_written_nulls_stay_and_those_of_a_table_format_go(task):
    task.tokenizer.chat_template = TEMPLATES["whole messages"]
    written = make_row({"a": None}, {"properties": {"a": {"type": "string", "default": None}}})
    assert read_trained(task, written) == render(task, written)
    written["messages"] = [{**message, "tool_calls": message.get("tool_calls")} for message in written["messages"]]
    assert read_trained(task, read_table(write_lines("a.jsonl", [written])).to_pylist()[0]) == render(task, written)

    task.tokenizer.chat_template = TEMPLATES["plain"]
    rows = [make_row({name: 1}, {"properties": {name: {"type": "integer"}}}) for name in "ab"]
    rows = json.loads(json.dumps(rows, sort_keys=True))  # as older versions of pyarrow do
    for padded, row in zip(pa.Table.from_pylist(rows).to_pylist(), rows, strict=True):
        assert read_trained(task, padded) == render(task, row)


def test_predictions_and_served_models_get_the_written_prompt(task):
    rows = [make_row({"n": 20, "why": None}, {"n": {}}), make_row({"why": "x", "n": 2.5}, {"why": [1, "a"]})]
    write_lines("chat.jsonl", rows * 4)
    trained = run(name := f"{__name__}:Letters", train=STILL)
    prompts = [{**row, "messages": row["messages"][:-1]} for row in rows]
    export(trained.run, Path("runs"), Path("exported"))
    exported = Predictor("exported")
    expected = []
    for row in prompts:
        ids = task.tokenizer(render(task, row) + "assistant:", return_tensors="pt").input_ids
        answer = exported.model.generate(ids, **task.generation)[0, ids.shape[1] :]
        expected.append(task.tokenizer.decode(answer, skip_special_tokens=True))
    assert expected[0] != expected[1]
    assert list(predict(name, trained, files=write_lines("new.jsonl", prompts)).prediction) == expected
    assert exported.predict(prompts) == expected
    served = load_logged(trained)
    assert invoke(served, prompts[0]) == expected[:1]
    for key in ("inputs", "instances", "dataframe_records"):
        assert invoke(served, {key: prompts})["predictions"] == expected

    turns = [{"from": "human", "value": "?"}]
    expected = served.predict([say("system", "Hi"), say("user", "?")])
    file = write_lines("sharegpt.jsonl", [{"conversations": turns, "system": "Hi"}])
    assert list(predict(name, trained, files=file).prediction) == expected
    assert invoke(served, {"inputs": [{"conversations": turns, "system": "Hi"}]})["predictions"] == expected


@pytest.mark.parametrize("template", ["plain", "tagged", "tagged with the header"])
def test_a_turn_with_the_weight_0_is_only_context(task, template):
    task.tokenizer.chat_template = TEMPLATES[template]
    messages = [say("user", "?", weight=0), say("assistant", "a"), say("user", "?"), say("assistant", "b", weight=0)]
    messages += [say("user", "?"), say("assistant", "c", weight=1.0), say("user", "?"), say("assistant", "d", weight=0)]
    (row,) = read_table(write_lines("chat.jsonl", [{"messages": messages}])).to_pylist()
    header = "assistant:" if "header" in template else ""
    assert read_learned(task, row) == f"{header}a{END}{header}c{END}"
    assert read_trained(task, row) == render(task, row)


def test_sharegpt_rows_equal_their_messages(task):
    call = {"name": "f", "arguments": {"n": 20, "why": None}}
    turns = [("human", "?"), ("function_call", json.dumps(call)), ("observation", "7"), ("GPT", "!")]
    tools = make_row({}, {"n": {}})["tools"]
    sharegpt = {"conversations": [{"from": role, "value": text} for role, text in turns], "tools": json.dumps(tools)}
    (row,) = read_table(write_lines("chat.jsonl", [{**sharegpt, "system": "Hi"}])).to_pylist()
    messages = [say("system", "Hi"), *make_row(call["arguments"], {})["messages"]]
    assert read_trained(task, row) == render(task, {"messages": messages, "tools": tools})
    row["conversations"][1]["weight"] = 0
    assert read_learned(task, row) == f"!{END}"


def test_content_may_be_a_list_or_null_unless_it_is_written_as_python_code(task):
    calls = make_row({}, {})["messages"][1]["tool_calls"]
    parts = {"messages": [say("user", [{"type": "text", "text": "?"}]), say("assistant", "!")]}
    null = {"messages": [say("user", "?"), say("assistant", None, tool_calls=calls)]}
    rows = read_table(write_lines("chat.jsonl", [parts, null])).to_pylist()
    assert read_trained(task, rows[1]) == render(task, null)
    task.tokenizer.chat_template = TEMPLATES["plain"].replace("m.content", "m.get('content')")
    for row, value in zip(rows, (r"\[\{'type'", "None"), strict=True):
        with pytest.raises(ValueError, match=f"Python value {value}.*chat_template"):
            read_trained(task, row)
    task.tokenizer.chat_template = "{% for m in messages %}{{ m.content or m.tool_calls[0].function }}{% endfor %}"
    with pytest.raises(ValueError, match=r"Python value \{'n': 1\} of message 2"):
        read_trained(task, {"messages": make_row({"n": 1}, {})["messages"][:2]})
    task.tokenizer.chat_template = TEMPLATES["concatenates"]
    assert read_trained(task, rows[1]) == f"user:?{END}assistant:{END}"
    with pytest.raises(ValueError, match=r"row 2: .*content of message 1"):
        task.collate(rows[::-1])


@pytest.mark.parametrize(
    ("row", "cause"),
    [
        ({"messages": [say("user", "?"), say("assistant", "!", weight=0.5)]}, r"message 2.*weight 0\.5"),
        ({"messages": [say("user", "?"), say("assistant", "!", weight="0")]}, "message 2.*weight '0'"),
        ({"messages": [say("user", "?", weight=1), say("assistant", "!")]}, "message 1.*'user'.*weight 1"),
        ({"messages": [say("user", "?"), say("assistant", "!", weight=0)]}, "every.*weight 0"),
        ({"conversations": [{"from": "narrator", "value": "?"}]}, "message 1.*'narrator'.*human"),
        ({"conversations": [{"from": "function_call", "value": "f()"}]}, "message 1.*JSON"),
        ({"conversations": [{"speaker": "a", "text": "?"}]}, "message 1.*'role'.*'from'"),
        ({"id": "a", "dialog": [say("user", "?")]}, r"text = \('dialog',\).*'messages'.*'role'"),
        ({"messages": [say("user", "?"), say("assistant", "!")], "tools": "[{"}, "'tools'.*JSON"),
    ],
)
def test_an_invalid_row_is_named_with_its_cause(task, row, cause):
    with pytest.raises(ValueError, match=f"row 1: .*{cause}"):
        task.collate([row])
