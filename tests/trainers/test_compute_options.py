"""Loader processes, compilation, precision and profiling in whole runs of every verb that trains."""

import gzip
import json
from collections import Counter

import pytest
import torch
from safetensors.torch import load_file

from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.preflight.option_conflicts import validate_spec
from ripieno.orchestrator.spec import Spec
from tests.support import standin
from tests.support.digits_runs import StopAfter, make_virtual_opener, open_inline_pool

pytestmark = pytest.mark.integration


TRAIN = {"workers": 4, "batch_size": 5, "epochs": 2, "quorum": "full"}
SECTIONS = {
    "train": {"train": TRAIN},
    "collective": {"train": {**TRAIN, "exchange": "collective", "micro_batch_size": 3}},
    "local steps": {"train": {**TRAIN, "local_steps": 3}},
    "search": {"search": {"workers": 2, "trials": 2, "epochs": 1, "batch_size": 20, "method": "random",
                          "space": {"optimizer.lr": {"choice": [0.1, 0.01]}}}},
    "federate": {"federate": {"workers": 2, "clients": 3, "rounds": 2, "aggregation": "fedavg",
                              "partition": "iid", "local": {"batch_size": 10, "epochs": 2}}},
    "merge": {"merge": {"workers": 2, "parents": {"count": 2, "batch_size": 20}}},
}  # fmt: skip
LOADER = {"loader": {"num_workers": 2, "prefetch_factor": 1}}


def make_spec(state, section, **keys):
    common = {"task": "tests.support.augmented_task:Augmented", "state": str(state), "tracking": {"enabled": False}}
    return Spec.model_validate({**common, **section, **keys})


def train(state, section, open_pool=open_inline_pool, **keys):
    outcome = start(make_spec(state, section, **keys), open_pool=open_pool)
    assert outcome.outcome == "done", outcome
    return load_file(outcome.folder / "model.safetensors")


def read_notes(file):
    """Return (sample, whether a loader process read it) pairs."""
    return [tuple(map(int, line.split())) for line in file.read_text().splitlines()]


@pytest.mark.parametrize("case", SECTIONS)
def test_loader_processes_and_checkpointing_give_the_same_bits(case, tmp_path, monkeypatch):
    expected = train(tmp_path, SECTIONS[case])
    monkeypatch.setenv("NOTES", str(tmp_path / "notes"))
    found = train(tmp_path, SECTIONS[case], **LOADER, activation_checkpointing=True)
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
    assert sum(in_loader for _, in_loader in read_notes(tmp_path / "notes")) >= 200


def test_a_resumed_run_draws_the_same_transforms(tmp_path):
    stop = StopAfter(25)
    cut = start(
        make_spec(tmp_path, SECTIONS["train"], **LOADER), open_pool=open_inline_pool, stop=stop, observers=[stop]
    )
    assert cut.outcome == "interrupted"
    resume(cut.folder, open_pool=open_inline_pool)
    expected = train(tmp_path, SECTIONS["train"])
    torch.testing.assert_close(load_file(cut.folder / "model.safetensors"), expected, rtol=0, atol=0)


def test_batches_are_prefetched_and_none_is_lost_despite_a_straggler(tmp_path):
    class Observer:
        def observe(self, events, actions):
            for assignment in actions.submit:
                if (work := assignment.work).kind == "gradient":
                    block = [work.params["epoch"], work.params["block"]]
                    hits[block in announced.get(assignment.worker, [])] += 1
                    announced[assignment.worker] = [list(pair) for pair in work.params["upcoming"]]
                    blocks.add(tuple(block))

    hits, announced, blocks = Counter(), {}, set()
    section = {"train": {**TRAIN, "quorum": {"static": {"k": 3}}, "epochs": 8}}
    assert (
        start(make_spec(tmp_path, section, **LOADER), open_pool=make_virtual_opener(), observers=[Observer()]).outcome
        == "done"
    )
    assert blocks >= {(epoch, block) for epoch in range(8) for block in range(20)}
    assert hits[True] > 0.9 * hits.total()


@pytest.mark.parametrize("precision", ["bfloat16", "float16"])
@pytest.mark.parametrize(("verb", "inner"), [("search", ""), ("federate", "local"), ("merge", "parents")])
def test_precision_changes_only_the_rounding(verb, inner, precision, tmp_path):
    section = json.loads(json.dumps(SECTIONS[verb]))
    (section[verb][inner] if inner else section[verb])["precision"] = precision
    mixed, plain = (train(tmp_path, one)["0.0.weight"] for one in (section, SECTIONS[verb]))
    assert 0 < (mixed - plain).abs().max() < 0.05


@pytest.mark.parametrize("case", ["train", "search", "federate"])
def test_a_compiled_run_trains_the_same_model(case, tmp_path):
    torch.compiler.reset()
    graphs = torch._dynamo.utils.counters["stats"]["unique_graphs"]
    compiled = train(tmp_path, SECTIONS[case], compile={"backend": "eager", "fullgraph": True})
    assert torch._dynamo.utils.counters["stats"]["unique_graphs"] > graphs
    torch.testing.assert_close(compiled, train(tmp_path, SECTIONS[case]))


@pytest.mark.parametrize(
    ("section", "keys", "rejected"),
    [
        ({"train": {**TRAIN, "gradients_per_round": 4, "exchange": "central"}}, LOADER, ("loader", "num_workers")),
        ({"federate": {**SECTIONS["federate"]["federate"], "local": {"privacy": {}}}}, {"profile": True}, ("profile",)),
        (SECTIONS["train"], {"compile": {"backend": "eager", "mode": "default"}}, ("compile", "mode")),
    ],
)
def test_an_option_that_cannot_be_honored_is_rejected(section, keys, rejected, tmp_path):
    assert rejected in [violation[0][0] for violation in validate_spec(make_spec(tmp_path, section, **keys))]


def test_gpu_workers_load_ahead_and_log_a_trace(tmp_path):
    spec = {
        "task": "tests.support.augmented_task:Augmented",
        "train": {**TRAIN, "workers": 2, "epochs": 1},
        "resources": {"per_worker": {"gpu": 1}},
        "tracking": {"enabled": False},
        "profile": {"start": 2, "steps": 3},
        **LOADER,
    }
    (tmp_path / "spec.json").write_text(json.dumps(spec))
    status, output = standin.run_ripieno("run", "spec.json", folder=tmp_path, env={"NOTES": str(tmp_path / "notes")})
    assert status == 0, output
    assert "loader process" not in output
    assert {sample for sample, in_loader in read_notes(tmp_path / "notes") if in_loader} == set(range(100))
    traces = [json.loads(gzip.decompress(file.read_bytes())) for file in tmp_path.glob("runs/**/profile/*.json.gz")]
    losses = [sum(event["name"] == "aten::cross_entropy_loss" for event in trace["traceEvents"]) for trace in traces]
    assert losses == [3, 3]
