"""A comparison of the work of a resumed run with its snapshot. The snapshot is read as its release wrote it."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path
from typing import Any, NamedTuple

import torch
from safetensors.torch import load_file

from ripieno.orchestrator.engine.core.messages import Work


class Execution(NamedTuple):
    """A work item that a worker has executed, with copies of its inputs by name, and its outputs."""

    work: Work
    inputs: dict[str, dict[str, torch.Tensor]]
    outputs: dict[str, str]
    metrics: dict[str, float]


class StoredSnapshot(NamedTuple):
    """The spec, the strategy's state and all stored tensors of a run that has not been resumed."""

    folder: Path
    spec: Any
    strategy: Any
    tensors: dict[str, dict[str, torch.Tensor]]

    @classmethod
    def read(cls, folder: Path, position: int = -1) -> StoredSnapshot:
        state = json.loads(sorted((folder / "snapshots").iterdir())[position].read_text())["state"]
        files = (*folder.glob("values/*.safetensors"), *folder.glob("kept/*.safetensors"))
        tensors = {file.name.rsplit(".", 2)[0]: _copy(load_file(file)) for file in files}
        named = json.dumps(state)
        tensors = {ref: value for ref, value in tensors.items() if f'"{ref}"' in named}
        strategy = state["strategy"] if isinstance(state, dict) else state[1]
        return cls(folder, json.loads((folder / "spec.json").read_text()), strategy, tensors)


def _copy(value: Any) -> dict[str, torch.Tensor]:
    return {name: tensor.clone() for name, tensor in value.items()}


def record_executions(make_executor: Any, executed: list[Execution]) -> Any:
    """Wrap `make_executor`, so that each successful work item is added to `executed`."""

    def make(values: Any, context: Any) -> Any:
        execute = make_executor(values, context)

        def record(work: Work) -> Any:
            inputs = {name: _copy(values.get(ref)) for name, ref in work.inputs.items() if ref in values}
            outputs, metrics = execute(work)
            executed.append(Execution(work, inputs, dict(outputs), dict(metrics)))
            return outputs, metrics

        return record

    return make


def require_continuation(snapshot: StoredSnapshot, executed: list[Execution]) -> None:
    """Assert that the work started from the snapshot's tensors, and did what remained once."""
    for work, inputs, *_ in executed:
        for name, ref in work.inputs.items():
            if ref in snapshot.tensors:
                torch.testing.assert_close(inputs[name], snapshot.tensors[ref], rtol=0, atol=0)
    assert "init" not in {one.work.kind for one in executed} or not snapshot.tensors or snapshot.spec.get("compress")
    spec, state = snapshot.spec, snapshot.strategy
    if spec["train"]:
        _require_training(snapshot, executed)
    elif spec["federate"]:
        _require_rounds(snapshot, executed)
    elif spec["search"]:
        _require_trials(snapshot, (next(iter(state.values())) if isinstance(state, dict) else state[0]), executed)
    elif spec["merge"] and state["sources"]["step"] == "ready":
        assert "trial" not in {one.work.kind for one in executed}  # the parents are trained


def _read_last_state(folder: Path) -> Any:
    return json.loads(max((folder / "snapshots").iterdir()).read_text())["state"][1]


def _require_training(snapshot: StoredSnapshot, executed: list[Execution]) -> None:
    before, after = snapshot.strategy, _read_last_state(snapshot.folder)
    steps = {one.work.id: one for one in executed if one.work.kind == "aggregate"}
    if before.get("exchange", {}).get("path") == "collective":  # it repeats the logged steps from a stored replica
        replica = before["exchange"]["snapshot"]["inputs"].values()
        assert {*replica} <= {ref for one in executed for ref in one.work.inputs.values()}
    else:
        first = steps[min(steps)]
        assert [first.work.inputs[name] for name in ("weights", "optimizer")] == [
            before["weights"],
            before["optimizer"],
        ]
        assert {before["weights"], before["optimizer"]} <= snapshot.tensors.keys()
        assert len(steps) == after["step"] - before["step"]
    blocks, per_epoch = after["blocks"], after["blocks"]["per_epoch"]
    unused = sum(min(end, 10**6) - first for first, end in blocks["left"]) + sum(map(len, blocks["queues"].values()))
    unused += sum(end - first for spans in blocks["out"].values() for first, end in spans)
    assert blocks["used"] == 10**6 - unused >= snapshot.spec["train"]["epochs"] * per_epoch
    if before["blocks"]["per_epoch"] == per_epoch and steps and not snapshot.spec["train"].get("overlap"):
        counted = {ref for step in steps.values() for ref in step.work.inputs.values()}
        gradients = {one.work.id: one for one in executed if one.outputs.get("gradient") in counted}
        used = Counter(block for one in gradients.values() for block in _list_blocks(one, per_epoch))
        assert set(used.values()) == {1}
        assert len(used) == blocks["used"] - before["blocks"]["used"]


def _list_blocks(gradient: Execution, per_epoch: int) -> list[int]:
    params: Any = gradient.work.params
    spans = params.get("blocks") or [(params["epoch"], params["block"], 1)]
    blocks = [epoch * per_epoch + first + step for epoch, first, count in spans for step in range(count)]
    return blocks[: int(gradient.metrics.get("steps", 1))]


def _require_rounds(snapshot: StoredSnapshot, executed: list[Execution]) -> None:
    before = snapshot.strategy
    rounds = {one.work.id: one.work for one in executed if one.work.kind == "combine"}
    assert len(rounds) == snapshot.spec["federate"]["rounds"] - before["versions"]["number"]
    first = rounds[min(rounds)].inputs
    assert (first["weights"], first.get("server", "")) == (before["versions"]["weights"], before.get("server", ""))
    assert first["weights"] in snapshot.tensors


def _require_trials(snapshot: StoredSnapshot, before: Any, executed: list[Execution]) -> None:
    after = _read_last_state(snapshot.folder)[0]
    if "table" not in before:  # AutoHAS
        assert after.get("updates", 0) >= before.get("updates", 0)
        assert all(one.work.params["draw"] >= before["round"] - 1 for one in executed if one.work.kind == "candidate")
        return
    segments = [one.work.params for one in executed if one.work.kind == "trial" and not one.work.params["first"]]
    for number, trial in before["table"]["trials"].items():
        now, points = after["table"]["trials"][number], trial.get("points", [])
        assert (now["config"], now.get("points", [])[: len(points)]) == (trial["config"], points)
        reached = points[-1][0] if points else 0
        assert all(params["start"] >= reached for params in segments if params["number"] == int(number))
