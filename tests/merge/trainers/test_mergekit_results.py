"""mergekit configurations against the output of mergekit 0.1.5, on tiny Llama models."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any
from zlib import crc32

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import Tensor

from ripieno.trainers.merging.mergekit.methods import task_vectors
from tests.support.merge_command import run_merge_command

WIDTH, LAYERS = 16, 3
WORDS = ["<unk>", "<s>", "</s>", *"abcdefg"]
VOCABULARIES = {"base": WORDS, "one": WORDS, "two": WORDS, "chat": [*WORDS, "<end>"], "code": [*WORDS[::-1], "<tab>"]}
PARTS = [*(f"self_attn.{x}_proj" for x in "qkvo"), *(f"mlp.{x}_proj" for x in ("gate", "up", "down"))]

PAIR = "models: [{model: one, parameters: {weight: 5e-1, density: 0.37}}, {model: two, parameters: {weight: 0.8}}]\n"
BASED = PAIR + "base_model: base\n"
MIXED = "models: [{model: chat}, {model: code}]\nbase_model: base\nparameters: {weight: 0.6}\n"
UNRELATED = """merge_method: karcher
slices:
  - sources: [{model: one, layer_range: [0, 1]}, {model: two, layer_range: [1, 2]}, {model: base, layer_range: [2, 3]}]
"""
CONFIGS = {
    "karcher at wide angles": UNRELATED,
    "karcher without iterations": UNRELATED + "parameters: {max_iter: 0}",
    "karcher with a tolerance": UNRELATED + "parameters: {tol: 0.02, max_iter: 1200}",
    "linear": PAIR + "merge_method: linear\nparameters: {normalize: 1.0}",
    "unnormalized": PAIR + "merge_method: linear\nparameters: {normalize: no}",
    "dtype": PAIR + "merge_method: linear\ndtype: float16",
    "out_dtype": BASED + "merge_method: task_arithmetic\ndtype: float32\nout_dtype: bfloat16",
    "ties": BASED + "merge_method: ties",
    "ties rescaled": BASED + "merge_method: ties\nparameters: {rescale: true, lambda: [1, 0.5], int8_mask: true}",
    "ties negative": "models: [{model: one, parameters: {weight: 2}}, {model: two, parameters: {weight: -1}}]\n"
    "base_model: base\nmerge_method: ties\nparameters: {density: [0, 0.9]}",
    "breadcrumbs": BASED + "merge_method: breadcrumbs\nparameters: {gamma: 0.1}",
    "breadcrumbs_ties": BASED + "merge_method: breadcrumbs_ties\nparameters: {density: 0.95, gamma: 0.1}",
    "dense della": "models: [{model: one}, {model: two}]\nbase_model: base\nmerge_method: della\n"
    "parameters: {weight: 0.4}",
    "sce": "models: [{model: one}, {model: two}]\nbase_model: base\nmerge_method: sce",
    "sce selected": "models: [{model: one}, {model: two}]\nbase_model: base\nmerge_method: sce\n"
    "parameters: {select_topk: 0.3}",
    "nuslerp": BASED + "merge_method: nuslerp",
    "karcher": "models: [{model: one}, {model: two}]\nbase_model: base\nmerge_method: karcher",
    "multislerp": PAIR + "merge_method: multislerp\nparameters: {normalize_weights: false, eps: 1e-8}",
    "multislerp with a base": BASED + "merge_method: multislerp",
    "nearswap": "models: [{model: one}]\nbase_model: base\nmerge_method: nearswap\nparameters: {t: 0.05}",
    "arcee_fusion": "models: [{model: one}]\nbase_model: base\nmerge_method: arcee_fusion",
    "one module": "modules: {default: {" + PAIR + "}}\nmerge_method: linear\nnormalize: false",
    "slice parameters": """merge_method: slerp
base_model: two
parameters: {t: 0.9}
slices:
  - sources: [{model: one, layer_range: [0, 2]}, {model: two, layer_range: [0, 2]}]
    parameters: {t: [{filter: mlp, value: [0.1, 0.6]}, {filter: embed, value: 0.2}]}
  - sources: [{model: two, layer_range: [2, 3]}, {model: base, layer_range: [2, 3]}]
    parameters: {t: [0.3, 0.7]}""",
    "passthrough": """merge_method: passthrough
slices:
  - sources: [{model: one, layer_range: [0, 2]}]
  - sources: [{model: two, layer_range: [1, 3], parameters: {scale: [{filter: o_proj, value: 0.5}]}}]""",
    "tokenizer of a model": MIXED + "merge_method: task_arithmetic\ntokenizer_source: code",
    "tokenizer of the base": MIXED + "merge_method: task_arithmetic\ntokenizer_source: base\nchat_template: chatml",
    "union": MIXED + "merge_method: task_arithmetic\ntokenizer_source: union",
    "tokens": MIXED
    + """merge_method: linear
tokenizer:
  source: chat
  pad_to_multiple_of: 8
  tokens:
    a: {source: code, force: true}
    <end>: {source: {kind: zero}}
    <new>: {source: {kind: model_token, model: chat, token: <end>}}""",
}
MERGEKIT: dict[str, tuple[float, int, int, str]] = {
    "karcher at wide angles": (-81.74947, 10, 1, "float32"),
    "karcher without iterations": (-82.28253, 10, 1, "float32"),
    "karcher with a tolerance": (-82.20258, 10, 1, "float32"),
    "linear": (-57.44567, 10, 3, "float32"),
    "multislerp": (-75.2072, 10, 3, "float32"),
    "multislerp with a base": (-58.42028, 10, 3, "float32"),
    "nearswap": (-48.38415, 10, 3, "float32"),
    "arcee_fusion": (-50.86122, 10, 3, "float32"),
    "one module": (-57.44567, 10, 3, "float32"),
    "unnormalized": (-74.67937, 10, 3, "float32"),
    "dtype": (-57.49626, 10, 3, "float16"),
    "out_dtype": (-59.7771, 10, 3, "bfloat16"),
    "ties": (-61.66929, 10, 3, "float32"),
    "ties rescaled": (-57.71082, 10, 3, "float32"),
    "ties negative": (-42.32107, 10, 3, "float32"),
    "breadcrumbs": (-62.78366, 10, 3, "float32"),
    "breadcrumbs_ties": (-68.88406, 10, 3, "float32"),
    "dense della": (-61.31663, 10, 3, "float32"),
    "sce": (-61.11871, 10, 3, "float32"),
    "sce selected": (-41.5416, 10, 3, "float32"),
    "nuslerp": (-59.14399, 10, 3, "float32"),
    "karcher": (-54.81328, 10, 3, "float32"),
    "slice parameters": (-51.72473, 10, 3, "float32"),
    "passthrough": (-70.89662, 10, 4, "float32"),
    "tokenizer of a model": (-32.69892, 11, 3, "float32"),
    "tokenizer of the base": (-59.94652, 10, 3, "float32"),
    "union": (-42.96451, 12, 3, "float32"),
    "tokens": (-31.74324, 16, 3, "float32"),
}
"""`summarize` of the folder that mergekit 0.1.5 writes for each configuration."""


def draw(seed: str, *shape: int) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(crc32(seed.encode())))


def write_models(folder: Path) -> None:
    shapes: dict[str, tuple[int, ...]] = {"model.norm.weight": (WIDTH,)}
    for prefix in (f"model.layers.{layer}." for layer in range(LAYERS)):
        shapes |= {f"{prefix}{part}.weight": (WIDTH, WIDTH) for part in PARTS}
        shapes |= {f"{prefix}{part}_layernorm.weight": (WIDTH,) for part in ("input", "post_attention")}
    for model, words in VOCABULARIES.items():
        tensors = {name: draw(name, *shape) for name, shape in shapes.items()}
        for name in ("model.embed_tokens.weight", "lm_head.weight"):
            tensors[name] = torch.stack([draw(name + word, WIDTH) for word in words])
        for name in tensors.keys() - {"model.norm.weight"}:  # one tensor stays frozen
            tensors[name] += (0.2 if model == "two" else 0.1) * draw(model + name, *tensors[name].shape)
        sizes = {
            "hidden_size": WIDTH,
            "intermediate_size": WIDTH,
            "num_hidden_layers": LAYERS,
            "vocab_size": len(words),
        }
        llama = {"model_type": "llama", "architectures": ["LlamaForCausalLM"], "num_attention_heads": 2}
        vocabulary = {"type": "WordLevel", "vocab": {word: row for row, word in enumerate(words)}, "unk_token": "<unk>"}
        special = {"eos_token": "<end>" if model == "chat" else "</s>", "chat_template": f"{{{{ 'from {model}' }}}}"}
        (folder / model).mkdir()
        save_file(tensors, folder / model / "model.safetensors")
        for file, content in {
            "config.json": {**llama, **sizes, "eos_token_id": words.index("</s>")},
            "tokenizer.json": {"version": "1.0", "model": vocabulary, "added_tokens": []},
            "tokenizer_config.json": {"tokenizer_class": "PreTrainedTokenizerFast", **special},
        }.items():
            (folder / model / file).write_text(json.dumps(content))


def load_weights(folder: Path) -> dict[str, Tensor]:
    """Load all tensors, with the rows of embeddings sorted by token."""
    tensors = {name: one for file in folder.glob("*.safetensors") for name, one in load_file(file).items()}
    tokenizer = json.loads((folder / "tokenizer.json").read_bytes())
    rows = tokenizer["model"]["vocab"] | {token["content"]: token["id"] for token in tokenizer["added_tokens"]}
    for name in ("model.embed_tokens.weight", "lm_head.weight"):
        tensors[name][: len(rows)] = tensors[name][[rows[token] for token in sorted(rows)]]
    return tensors


def summarize(folder: Path) -> tuple[float, int, int, str]:
    """Return a random projection of all weights, the vocabulary size, the number of layers and the dtype."""
    tensors, config = load_weights(folder), json.loads((folder / "config.json").read_bytes())
    projection = sum(float((one.double() * draw(f"probe {name}", *one.shape)).sum()) for name, one in tensors.items())
    (dtype,) = {str(one.dtype).removeprefix("torch.") for one in tensors.values()}
    assert config.get("dtype", dtype) == dtype
    return projection, config["vocab_size"], config["num_hidden_layers"], dtype


@pytest.fixture(autouse=True)
def models(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write_models(tmp_path)


def merge(config: str) -> Path:
    Path("merge.yaml").write_text(config)
    assert run_merge_command(["merge.yaml", "--out", "out", *["--allow-unrelated"] * (UNRELATED in config)]) == 0
    return Path("out")


def load_tokenizer(folder: Path) -> Any:
    from transformers import AutoTokenizer

    return AutoTokenizer.from_pretrained(folder)


@pytest.mark.parametrize("case", CONFIGS)
@pytest.mark.slow
def test_the_result_is_mergekits(case: str) -> None:
    projection, *rest = summarize(merge(CONFIGS[case]))
    assert projection == pytest.approx(MERGEKIT[case][0], abs=2e-3)
    assert tuple(rest) == MERGEKIT[case][1:]


def test_karcher_in_16_bits_is_mergekits_float32_result_rounded_once() -> None:
    """The expected value is from the same rounded models. mergekit's own result in bfloat16 is off by up to 0.08."""
    config = "models: [{model: chat}, {model: code}]\nmerge_method: karcher\ntokenizer_source: union\ndtype: bfloat16"
    assert summarize(merge(config))[0] == pytest.approx(-40.72349, abs=2e-3)


@pytest.mark.parametrize(("keep", "outliers"), [("largest", 0), ("middle", 30_000), ("middle", 75_000)])
def test_a_fine_tune_in_16_bits_keeps_its_density_although_many_deltas_tie(keep: str, outliers: int) -> None:
    """As in mergekit, the kept magnitudes are a slice of the sorted ones. Its sort orders ties arbitrarily."""
    weights = 0.02 * draw("weights", size := 300_000)
    base, tuned = weights.bfloat16(), (weights + 1e-4 * draw("update", size)).bfloat16()
    sizes = (tuned.float() - base.float()).abs()
    kept = task_vectors.function(base, [tuned], weight=[1], density=[0.1], gamma=[outliers / size], keep=keep) != base
    assert torch.equal(sizes[kept].sort().values, sizes.sort().values[-outliers - 30_000 :][:30_000])
    torch.testing.assert_close(kept.view(10, -1).float().mean(1), torch.full((10,), 0.1), atol=0.01, rtol=0)


def test_settings_by_layer_and_lists_of_token_ids_follow_the_slices_and_the_tokenizer() -> None:
    file = Path("one/config.json")
    file.write_text(json.dumps(json.loads(file.read_bytes()) | {"no_rope_layers": [1, 1, 0], "eos_token_id": [2, 3]}))
    out = merge(
        "merge_method: passthrough\nslices: [{sources: [{model: one, layer_range: [1, 3]}]}]\ntokenizer_source: code"
    )
    config = json.loads((out / "config.json").read_bytes())
    assert config["no_rope_layers"] == [1, 0]
    assert config["eos_token_id"] == [VOCABULARIES["code"].index(token) for token in WORDS[2:4]]


@pytest.mark.parametrize(
    ("setting", "end", "rendered"),
    [
        ("tokenizer_source: chat", "<end>", "from chat"),
        ("tokenizer: {source: code}\nchat_template: auto", "</s>", "from base"),
        ("tokenizer_source: base\nchat_template: '{{ messages[0].content }}!'", "</s>", "hi!"),
        (
            "tokenizer_source: chat\nchat_template: chatml",
            "<end>",
            "<|im_start|>user\nhi<|im_end|>\n<|im_start|>assistant\n",
        ),
    ],
)
@pytest.mark.slow
def test_the_tokenizer_and_chat_template_are_those_asked_for(setting: str, end: str, rendered: str) -> None:
    out = merge(f"{MIXED}merge_method: ties\n{setting}")
    tokenizer, chat = load_tokenizer(out), [{"role": "user", "content": "hi"}]
    assert tokenizer.eos_token == end
    assert tokenizer.apply_chat_template(chat, tokenize=False, add_generation_prompt=True) == rendered
    assert json.loads((out / "config.json").read_bytes())["eos_token_id"] == tokenizer.get_vocab()["</s>"]


def test_the_tokenizer_is_the_bases_by_default() -> None:
    assert load_tokenizer(merge(BASED + "merge_method: ties")).chat_template == "{{ 'from base' }}"


@pytest.mark.parametrize("method", ["dare_linear", "della_linear"])
@pytest.mark.parametrize("rescale", [True, False])
def test_random_sparsification_keeps_its_density_and_rescales_to_the_l1_norm(method: str, rescale: bool) -> None:
    parameters = f"parameters: {{weight: 1, density: 0.5, epsilon: 0.4, rescale: {rescale}}}"
    merged = load_weights(merge(f"models: [{{model: one}}]\nbase_model: base\nmerge_method: {method}\n{parameters}"))
    base, one = load_weights(Path("base")), load_weights(Path("one"))
    names = [name for name in base if "_proj" in name]
    deltas, kept = (torch.stack([model[name] - base[name] for name in names]) for model in (one, merged))
    factors = deltas.abs().sum((1, 2)) / (deltas * (kept != 0)).abs().sum((1, 2)) if rescale else torch.ones(len(names))
    torch.testing.assert_close(kept, deltas * (kept != 0) * factors.view(-1, 1, 1))
    rates = (kept != 0).gather(2, deltas.abs().argsort(dim=2)).float().mean((0, 1))  # by rank within the row
    expected = torch.linspace(0.1, 0.9, WIDTH) if method == "della_linear" else torch.full((WIDTH,), 0.5)
    torch.testing.assert_close(rates, expected, atol=0.1, rtol=0)


def test_models_may_differ_in_prefixes_stale_buffers_and_tied_heads() -> None:
    one, two = load_file("one/model.safetensors"), load_file("two/model.safetensors")
    stored = {name.removeprefix("model."): tensor for name, tensor in two.items() if name != "lm_head.weight"}
    save_file(stored | {"layers.0.self_attn.rotary_emb.inv_freq": torch.ones(4)}, "two/other.safetensors")
    Path("two/other.safetensors").replace("two/model.safetensors")
    for model, is_tied in (("one", False), ("two", True)):
        file = Path(model, "config.json")
        file.write_text(json.dumps(json.loads(file.read_bytes()) | {"tie_word_embeddings": is_tied}))
    merged = load_file(merge(PAIR + "merge_method: linear") / "model.safetensors")
    two["lm_head.weight"] = two["model.embed_tokens.weight"]
    torch.testing.assert_close(merged, {name: (0.5 * one[name] + 0.8 * two[name]) / 1.3 for name in one})


def test_a_parameter_without_effect_is_reported(capsys: pytest.CaptureFixture[str]) -> None:
    merge(CONFIGS["linear"])
    assert "'density' has no effect" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("config", "named"),
    [
        (MIXED + "merge_method: ties", "embed_tokens"),
        (BASED + "merge_method: ties\nchat_template: alpaca", "'alpaca'"),
        (BASED + "merge_method: della\nparameters: {epsilon: 0.4}", "epsilon 0.4"),
        (BASED + "merge_method: nuslerp\nparameters: {nuslerp_row_wise: true}", "nuslerp_row_wise"),
        (BASED + "merge_method: ties\ntokenizer: {tokens: {x: {source: one}}}", "no token 'x'"),
        (BASED + "merge_method: ties\ntokenizer: {sourse: one}", "sourse"),
        (BASED + "merge_method: ties\ndtype: int8", "int8"),
        (
            "a: &a [1, 1, 1, 1]\n"
            + "".join(f"{b}: &{b} [*{a}, *{a}, *{a}, *{a}]\n" for a, b in zip("abcdefg", "bcdefgh", strict=True)),
            "aliases",
        ),
    ],
)
def test_what_is_not_supported_is_refused_by_name(config: str, named: str, capsys: pytest.CaptureFixture[str]) -> None:
    Path("merge.yaml").write_text(config)
    assert run_merge_command(["merge.yaml", "--out", "out"]) == 2
    assert named in capsys.readouterr().err
    assert not Path("out").exists()
