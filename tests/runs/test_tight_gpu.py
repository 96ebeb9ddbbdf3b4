"""A LoRA spec with no key about memory, on a stand-in GPU that is as tight for it as 80 GB is for Llama-2-7B."""

import json
import re

import peft
import pytest
import torch
import transformers
import yaml

from benchmarks.peak_memory import llama
from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome
from tests.support import standin
from tests.support.measured_llama import PEAKS

pytestmark = pytest.mark.integration

SPEC = {
    "task": "tests.support.measured_llama:MeasuredLora",
    "train": {"workers": 1, "epochs": 1},
    "resources": {"per_worker": {"gpu": 1}},
    "tracking": {"enabled": False},
}
UNITS = {"kB": 1e3, "MB": 1e6, "GB": 1e9}


def call(folder, memory_bytes, *words, status=0):
    (folder / "spec.yaml").write_text(yaml.safe_dump(SPEC))
    env = {llama.TRAINING_SAMPLES: "128", llama.HELD_OUT_SAMPLES: "72", "HF_HUB_OFFLINE": "1"}
    found, output = standin.run_ripieno(*words, folder=folder, memory_bytes=memory_bytes, env=env)
    assert found == status, output
    return output


def check(folder, memory_bytes):
    """Return the plan's estimate of the worker's peak, and the sizes of its passes."""
    plan = json.loads(call(folder, memory_bytes, "run", "spec.yaml", "--check", "--json").splitlines()[-1])
    text = dict(plan["rows"])["worker memory"]
    amount, unit = re.search(r"([\d.]+) (kB|MB|GB)", text).groups()
    return float(amount) * UNITS[unit], {
        kind: int(size) for kind, size in re.findall(r"(\w+) in passes of (\d+)", text)
    }


def test_a_small_llama_trains_evaluates_and_exports_as_the_check_estimates(tmp_path):
    llama.write_small_checkpoint(tmp_path)
    memory_bytes = llama.count_tight_gpu_bytes()
    estimate_bytes, sizes = check(tmp_path, memory_bytes)
    assert sizes.keys() == {"training", "evaluation"}

    (tmp_path / PEAKS).unlink()
    call(tmp_path, memory_bytes, "run", "spec.yaml", "--name", "r")
    passes = [json.loads(line) for line in (tmp_path / PEAKS).read_text().splitlines()]
    assert {kind: size for kind, size, _ in passes} == sizes
    peak_bytes = max(peak_bytes for kind, size, peak_bytes in passes if size == sizes[kind])
    assert estimate_bytes == pytest.approx(peak_bytes, rel=0.2)

    call(tmp_path, memory_bytes, "export", "r", "adapter")
    base = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "llama", dtype=torch.float32)
    model = peft.PeftModel.from_pretrained(base, tmp_path / "adapter").eval()
    with pytest.MonkeyPatch.context() as patch, torch.no_grad():
        patch.chdir(tmp_path)
        patch.setenv(llama.HELD_OUT_SAMPLES, "72")
        texts = [row["text"] for row in llama.Lora().data("test")]
        tokens = transformers.AutoTokenizer.from_pretrained("llama")(texts, return_tensors="pt").input_ids
        loss = model(input_ids=tokens, labels=tokens).loss.item()
    assert load_outcome(tmp_path / "runs" / "r").metrics["test_loss"] == pytest.approx(loss, rel=1e-5)


def test_the_check_accepts_the_spec_at_7b_for_80_gb_and_refuses_a_gpu_that_cannot_hold_a_sample(tmp_path, monkeypatch):
    monkeypatch.setitem(SPEC, "task", "tests.support.measured_llama:UnloadableLora")
    llama.write_large_checkpoint(tmp_path)
    estimate_bytes, sizes = check(tmp_path, llama.GPU_BYTES)
    assert llama.count_weight_bytes(llama.LARGE) < estimate_bytes <= llama.GPU_BYTES
    assert sizes["training"] == 8
    assert "activation_checkpointing" in call(tmp_path, 30 * 10**9, "run", "spec.yaml", "--check", status=2)
