"""One worker's peak memory for LoRA on a small Llama, against plain transformers with peft. Writes `workers.json`.

The stand-in GPU counts its tensors exactly. They are stored in this process, so the growth of its private memory is
that of the GPU and the host together. The engine's values are in shared memory, and do not count.
"""

from __future__ import annotations

import ctypes
import gc
import json
import os
import re
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from threading import Event, Thread
from typing import Any

import torch
import transformers
from peft import LoraConfig, get_peft_model

from benchmarks.peak_memory import llama
from ripieno.cluster.shared_memory import SharedFolder
from ripieno.orchestrator.engine.core.engine_interfaces import Pool
from ripieno.orchestrator.engine.core.messages import Ref, Work
from ripieno.orchestrator.engine.journal.records import Started
from ripieno.orchestrator.engine.tensor_store.shared_memory_store import SharedValues
from ripieno.orchestrator.engine.worker_pools.in_process_pool import InlinePool
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask
from ripieno.orchestrator.runtime.workers.worker_process_setup import GPU
from ripieno.orchestrator.spec import Spec
from ripieno.trainers.tensors.allocator_tuning import release_freed_memory
from tests.support import standin

BATCH, USUAL = 4, 2
STEPS = {"batch_size": BATCH, "optimizer": {"name": "adamw", "lr": 1e-3}}
M_MMAP_THRESHOLD, INTERVAL_S = -3, 0.002


def describe_run(verb: str, count: int) -> tuple[str, dict[str, Any], int]:
    """Return what is counted, the verb's section, and the number of training samples."""
    trials = {"method": "random", "trials": count, "epochs": 1, "space": {"optimizer.lr": {"uniform": [1e-4, 1e-3]}}}
    clients = {"clients": count, "rounds": 1, "local": STEPS, "aggregation": "fedavg", "partition": "iid"}
    parents = {**STEPS, "count": count, "start_epochs": 1, "epochs": 1}
    runs: dict[str, tuple[str, dict[str, Any], int]] = {
        "train": ("steps", {**STEPS, "epochs": 1}, BATCH * count),
        "search": ("trials", {**STEPS, **trials, "metric": "loss", "confirm": {"top": 1, "seeds": 2}}, BATCH),
        "federate": ("clients", clients, BATCH * count),
        "merge": ("sources", {"parents": parents, "method": "uniform", "metric": "loss"}, BATCH),
        "predict": ("batches", {"start": f"run:train-{USUAL}", "split": "train"}, BATCH * count),
    }
    return runs[verb]


class Peak:
    """The most memory in the blocks of `watch`, above that at the start."""

    def __init__(self) -> None:
        gc.collect()
        release_freed_memory()
        self._before = standin.state.allocated_bytes, _read_private_bytes()
        self.gpu_bytes = self.total_bytes = 0

    @contextmanager
    def watch(self) -> Iterator[None]:
        done = Event()

        def sample() -> None:
            while not done.is_set():
                self.total_bytes = max(self.total_bytes, _read_private_bytes() - self._before[1])
                time.sleep(INTERVAL_S)

        (sampler := Thread(target=sample)).start()
        try:
            with standin.measure() as used:
                yield
        finally:
            done.set()
            sampler.join()
        self.gpu_bytes = max(self.gpu_bytes, used.peak_bytes - self._before[0])


def _read_private_bytes() -> int:
    found = re.search(r"RssAnon:\s+(\d+)", Path("/proc/self/status").read_text())
    assert found is not None
    return 1024 * int(found[1])


def run_verb(verb: str, count: int, name: str, peak: Peak) -> None:
    _, section, samples = describe_run(verb, count)
    os.environ[llama.TRAINING_SAMPLES] = str(samples)
    common = {"task": f"{llama.__name__}:Lora", "tracking": {"enabled": False}, "evaluation_batch_size": BATCH}
    spec = Spec.model_validate({**common, verb: {"workers": 1, **section}, "resources": {"per_worker": {"gpu": 1}}})

    def open_pool(started: Started, spec: Spec, values: SharedFolder) -> Pool:
        task = LocalTask(spec, started.paths, GPU)
        execute = task.execute(SharedValues(values))

        def execute_watched(work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
            with peak.watch():
                return execute(work._replace(place=work.place._replace(role="worker")))

        return InlinePool(1, execute_watched)

    outcome = start(spec, name=name, open_pool=open_pool)
    assert outcome.outcome == "done", outcome.reason


def train_plainly(peak: Peak) -> None:
    """Train and evaluate with transformers and peft alone, on the same batches."""
    os.environ[llama.TRAINING_SAMPLES] = str(BATCH * USUAL)
    texts = [row["text"] for row in llama.Lora().data("train")]
    with peak.watch():
        tokenizer: Any = transformers.AutoTokenizer.from_pretrained(llama.Lora.checkpoint)
        base = transformers.AutoModelForCausalLM.from_pretrained(
            llama.Lora.checkpoint, dtype=torch.float32, use_cache=False
        )
        adapter = LoraConfig(task_type="CAUSAL_LM", r=llama.RANK[base.config.hidden_size])
        model = get_peft_model(base, adapter).to(standin.get_device()).train()
        optimizer = torch.optim.AdamW([parameter for parameter in model.parameters() if parameter.requires_grad])
        for tokens in tokenizer(texts, return_tensors="pt").input_ids.to(standin.get_device()).split(BATCH):
            optimizer.zero_grad()
            model(input_ids=tokens, labels=tokens).loss.backward()
            optimizer.step()
        with torch.no_grad():
            model.eval()(input_ids=tokens, labels=tokens).loss.item()


def main() -> None:
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 1 << 14)  # so that a freed tensor leaves the process
    torch.set_num_threads(1)
    llama.write_small_checkpoint(Path.cwd())
    os.environ[llama.HELD_OUT_SAMPLES] = str(BATCH)
    model_bytes = llama.count_weight_bytes(llama.SMALL)

    def measure(run: Callable[[Peak], None]) -> dict[str, float]:
        run(peak := Peak())
        copies = {"GPU, copies": peak.gpu_bytes / model_bytes, "GPU and host, copies": peak.total_bytes / model_bytes}
        return {column: round(value, 3) for column, value in copies.items()}

    measure(train_plainly)  # each program runs once for its imports
    plain = {"verb": "plain transformers with peft", "counted": "steps", "count": USUAL, "scale": "plain"}
    rows: list[dict[str, Any]] = [{"process": "worker", **plain, **measure(train_plainly)}]
    for verb in ("train", "search", "federate", "merge", "predict"):
        measure(partial(run_verb, verb, USUAL, f"{verb}-first"))
        for scale, count in (("usual", USUAL), ("ten times", 10 * USUAL)):
            case = {"process": "worker", "verb": verb, "counted": describe_run(verb, count)[0], "count": count}
            rows.append({**case, "scale": scale, **measure(partial(run_verb, verb, count, f"{verb}-{count}"))})
    for row in rows:
        for where in ("GPU", "GPU and host"):
            row[f"{where}, over plain"] = round(row[f"{where}, copies"] / rows[0][f"{where}, copies"], 3)
    settings = {"workers' model, MB": model_bytes // 10**6, "batch_size": BATCH}
    Path("workers.json").write_text(json.dumps([settings, rows]))


if __name__ == "__main__":
    main()
