"""Reading YAML and JSON: locations, scalars and limits."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import yaml

from ripieno.orchestrator.spec import SpecInvalid
from ripieno.orchestrator.spec.yaml_loading import Source, apply_overrides, read_file
from ripieno.trainers.yaml_reader import MAX_VALUES, UnreadableYaml, load_yaml, parse_yaml
from tests.support.message_assertions import Mentions


@pytest.fixture
def project_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def read(text: str) -> Source:
    Path("train.yaml").write_text(text)
    return read_file(Path("train.yaml"))


def get_error(text: str) -> str:
    with pytest.raises(SpecInvalid) as refused:
        read(text)
    return str(refused.value)


@pytest.mark.usefixtures("project_folder")
def test_every_value_has_its_line_and_a_missing_key_that_of_its_parent() -> None:
    source = read("task: x\ntrain:\n  workers: 2\n  optimizer:\n    name: sgd\n    betas:\n      - 0.1\n      - 0.2\n")
    assert source.place(("train", "workers")) == "train.yaml:3"
    assert source.place(("train", "optimizer", "betas", 1)) == "train.yaml:8"
    assert source.place(("train", "optimizer", "lr")) == "train.yaml:4"
    assert source.place(("seed",)) == "train.yaml:1"


@pytest.mark.usefixtures("project_folder")
def test_an_overridden_value_is_located_at_its_override() -> None:
    source = apply_overrides(read("task: x\ntrain:\n  workers: 2\n"), ["train.workers=3", "tracking={uri: y}"])
    assert source.data == {"task": "x", "train": {"workers": 3}, "tracking": {"uri": "y"}}
    assert source.place(("train", "workers")) == "--set train.workers=3"
    assert source.place(("tracking", "uri")) == "--set tracking={uri: y}"
    assert source.place(("train",)) == "train.yaml:2"


def test_the_last_override_wins_and_a_nested_key_replaces_a_scalar() -> None:
    source = apply_overrides(Source({"then": [{"merge": {"workers": 1}}, 3]}), ["then.0.merge.workers=2"])
    assert source.data == {"then": [{"merge": {"workers": 2}}, 3]}
    assert apply_overrides(source, ["then.2.merge.workers=3"]).data == {"then": {"2": {"merge": {"workers": 3}}}}
    source = apply_overrides(
        Source({"train": {"quorum": "full"}}), ["train.quorum.static.k=2", "train.quorum.static.k=3"]
    )
    assert source.data == {"train": {"quorum": {"static": {"k": 3}}}}


def test_an_override_does_not_modify_its_input() -> None:
    given = {"train": {"workers": 2}}
    apply_overrides(Source(given), ["train.workers=3"])
    assert given == {"train": {"workers": 2}}


@pytest.mark.usefixtures("project_folder")
def test_json_from_any_writer_is_parsed_as_json_with_line_numbers() -> None:
    data = {"task": "a:B", "tracking": {"experiment": "🙂\\ud83d \t/"}, "seed": 1}
    for indent in (None, 2, "\t"):
        source = read(json.dumps(data, indent=indent).replace("/", r"\/"))
        assert source.data == data
        assert source.place(("seed",)) == ("train.yaml:1" if indent is None else "train.yaml:6")
    text = "train: {epochs: 1, workers: 1}\ntrain: {epochs: 2, workers: 2, workers: 3}"
    assert [problem.keys for problem in read(text).problems] == [("train",), ("train", "workers")], (
        "the section is reported once, not per key"
    )
    assert read('{"seed": 1,\t"seed": 2}').problems[0].keys == ("seed",)


@pytest.mark.usefixtures("project_folder")
def test_plain_scalars_follow_yaml_1_2() -> None:
    text = "a: 1e-3\nb: no\nc: 2020-01-01\nd: 010\ne: 1_000\nf: ~\ng: True\nh: 0x10\ni: .5\nj: 12:30\nk: -1.5E+3\n"
    assert read(text).data == {
        "a": 0.001, "b": "no", "c": "2020-01-01", "d": "010", "e": 1000, "f": None,
        "g": True, "h": 16, "i": 0.5, "j": "12:30", "k": -1500.0,
    }  # fmt: skip


@pytest.mark.usefixtures("project_folder")
@pytest.mark.parametrize("text", ["[1e2, 2.5e3, 100.0, 1e-1, 1e99]", "- 1e2\n- 2.5e3\n- 100.0\n- 1e-1\n- 1e99\n"])
def test_a_count_may_be_written_with_an_exponent(text: str) -> None:
    values = read(f'{{"a": {text}}}' if text.startswith("[") else f"a:\n{text}").data["a"]
    assert [repr(value) for value in values] == ["100", "2500", "100.0", "0.1", "1e+99"]


@pytest.mark.usefixtures("project_folder")
def test_aliases_and_merges_work() -> None:
    source = read("base: &base {workers: 2, epochs: 3}\ntrain: {<<: *base, epochs: 4}\n")
    assert source.data["train"] == {"workers": 2, "epochs": 4}
    assert source.problems == ()


@pytest.mark.usefixtures("project_folder")
def test_a_duplicate_key_is_reported_with_both_lines() -> None:
    (problem,) = read("task: x\nseed: 1\nseed: 2\n").problems
    assert str(problem) == Mentions("train.yaml:3 seed … train.yaml:2")


@pytest.mark.usefixtures("project_folder")
@pytest.mark.parametrize(
    ("text", "facts"),
    [
        ("", "train.yaml:1 … empty … task"),
        ("# nothing\n", "train.yaml:1 … empty … task"),
        ("- task\n", "train.yaml:1 … ['task'] … mapping"),
        ("task: x\ntrain: {workers: 2\n", "train.yaml:3 … YAML"),
        ("task: a: b\n", "train.yaml:1 … YAML … mapping values are not allowed here."),
        ("task: x\n\tseed: 1\n", "train.yaml:2 … YAML … found character '\\t' that cannot start any token."),
        ("a: 1\n---\nb: 2\n", "train.yaml:2 … YAML … but found another document."),
        ("task: \x00", "train.yaml:1 … YAML … special characters are not allowed."),
        ("a: !!python/name:os.system x\n", "train.yaml:1 … YAML … could not determine a constructor"),
        ("a: &a [*a]\n", f"train.yaml:1 … {MAX_VALUES:,} … aliases"),
        ("a: " + "[" * 600, "train.yaml:1 … nested … 100"),
        ("a: " + "[" * 101 + "]" * 101, "train.yaml:1 … nested … 100"),
        ("a: 1\n[b]: 2\n", "train.yaml:2 … key … list"),
    ],
)
def test_unparsable_text_is_rejected_with_its_line(text: str, facts: str) -> None:
    assert get_error(text) == Mentions(facts)


@pytest.mark.usefixtures("project_folder")
def test_exponential_aliases_are_rejected_quickly() -> None:
    lines = ["a0: &a0 [x, x, x, x, x, x, x, x, x]"]
    lines += [f"a{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 9)}]" for n in range(1, 30)]
    assert get_error("\n".join(lines)) == Mentions(f"{MAX_VALUES:,} … aliases")
    assert get_error("\n".join([*lines, "*a29 : 1"])) == Mentions("key … list")


def test_the_nesting_limit_applies_through_aliases() -> None:
    nested = "[" * 60 + "{}" + "]" * 60
    assert parse_yaml(f"a: &a {nested.format(1)}").data
    with pytest.raises(UnreadableYaml, match="nested"):
        parse_yaml(f"a: &a {nested.format(1)}\nb: {nested.format('*a')}")


def test_files_of_other_tools_can_have_the_booleans_of_pyyaml(tmp_path: Path) -> None:
    text = "[yes, No, ON, off, true, nope, 'no', y]"
    (file := tmp_path / "other.yaml").write_text(text, encoding="utf-8-sig")
    assert load_yaml(file, as_pyyaml=True) == yaml.safe_load(text)
    assert load_yaml(file)[:2] == ["yes", "No"]


def test_a_missing_file_suggests_an_existing_one(project_folder: Path) -> None:
    (project_folder / "train.yaml").touch()
    with pytest.raises(SpecInvalid, match=r"^trian\.yml: no such file; did you mean 'train\.yaml'\?$"):
        read_file(Path("trian.yml"))


def test_a_folder_and_binary_data_are_refused(project_folder: Path) -> None:
    with pytest.raises(SpecInvalid, match=r"cannot be read: Is a directory\.$"):
        read_file(project_folder)
    (project_folder / "model.yaml").write_bytes(b"a: \xff\xfe")
    with pytest.raises(SpecInvalid, match="UTF-8 in line 1"):
        read_file(project_folder / "model.yaml")


def test_files_of_other_tools_have_the_numbers_of_pyyaml(tmp_path: Path) -> None:
    text = "[010, 0b11, 0x1f, 1_000, 1:30, 1:30.5, -.5, 08, 1.0e-3, .inf]"
    (file := tmp_path / "other.yaml").write_text(text)
    assert load_yaml(file, as_pyyaml=True) == [-0.5 if item == "-.5" else item for item in yaml.safe_load(text)]


@pytest.mark.parametrize("text", ["a: 1\nb:\N{NO-BREAK SPACE}2\nd: 2", "a:\n\N{NO-BREAK SPACE} b: 1\n  c: 2"])
def test_a_no_break_space_is_named_with_its_line(text: str) -> None:
    with pytest.raises(UnreadableYaml, match=r"U\+00A0") as error:
        parse_yaml(text)
    assert error.value.line == 2
