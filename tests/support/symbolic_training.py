"""Training without arithmetic: the weights are the list of steps that made them, so a run can be read off its model."""

from __future__ import annotations

from random import Random
from typing import NamedTuple
from zlib import crc32

import torch

from ripieno.orchestrator.engine.core.messages import Ref
from ripieno.orchestrator.errors import ValueMissing
from ripieno.orchestrator.runtime.workers.in_process_task_loading import with_resident_outputs

BLOCKS_PER_EPOCH = 60
GRADIENT_BYTES = float(1 << 24)  # large enough to overlap with the backward pass


def get_block_cost(block):
    """Return the cost of a block of an epoch, which is log-normal. Tasks with an odd batch size give no costs."""
    return Random(block).lognormvariate(0, 0.5)


class Weights(NamedTuple):
    steps: tuple[tuple[int, ...], ...] = ()  # the blocks of each step
    checksum: int = 0


class ObjectValues(dict):
    """A value store for any objects."""

    def get(self, ref):
        if ref not in self:
            raise ValueMissing(ref, "it was released or never computed")
        return self[ref]

    def put(self, ref, value):
        assert self.setdefault(ref, value) == value

    def release(self, refs):
        for ref in refs:
            self.pop(ref, None)


class SymbolicArithmetic:
    """The operations of `train`. A step refuses a gradient of other weights."""

    def __init__(self, spec):
        self.values = ObjectValues()
        self.execute = with_resident_outputs(self._execute, self.values)
        self._samples = spec.train.batch_size

    def fingerprint(self, ref):
        return self.values.get(ref)["weights"]

    def _execute(self, work):
        outputs, metrics = self._compute(work, {name: self.values.get(ref) for name, ref in work.inputs.items()})
        refs = {name: Ref(f"{work.id}.{name}") for name in outputs}
        for name, ref in refs.items():
            self.values.put(ref, outputs[name])
        return refs, metrics

    def _compute(self, work, inputs):
        params = work.params
        match work.kind:
            case "init":
                sizes = {"train_samples": BLOCKS_PER_EPOCH * self._samples, "validation_samples": 1, "test_samples": 0}
                return {"weights": {"weights": Weights()}, "optimizer": {}}, sizes
            case "load":
                return {"resident_weights": inputs.get("shard.0") or inputs["weights"], "resident_state": {}}, {}
            case "gradient":
                block = params["epoch"] * BLOCKS_PER_EPOCH + params["block"]
                loss = 1 / (1 + len(inputs["weights"]["weights"].steps)) + block % 7 / 100
                metrics = {"loss": loss, "norm2": 1.0 + block % 5, "samples": float(self._samples)}
                return {"gradient": {"block": block, **inputs["weights"]}}, metrics
            case "block_costs" if params["batch_size"] % 2 == 0:
                table = torch.tensor([[get_block_cost(block)] * 2 + [1.0] for block in range(BLOCKS_PER_EPOCH)])
                return {"costs": {"blocks": table.double()}}, {}
            case "reduce":
                return {}, {"gradient_bytes": GRADIENT_BYTES}
            case "step":
                return self._step(params, inputs)
            case "export":
                return dict.fromkeys(params.get("parts", ["shard"]), inputs["weights"]), {}
            case "evaluate":
                return {}, {"loss": 1.0, "samples": float(params["count"])}
        return {}, {}

    def _step(self, params, inputs):
        before = inputs["weights"]["weights"]
        gradients = [inputs[f"gradient.{position}"] for position in range(len(params["samples"]))]
        assert all(gradient["weights"] == before for gradient in gradients), "a gradient is stale"
        blocks = tuple(gradient["block"] for gradient in gradients)
        checksum = crc32(repr((blocks, params["lr_factor"], params.get("scheduled"))).encode(), before.checksum)
        after = Weights((*before.steps, blocks), checksum)
        metrics = {"norm2": 0.9, "learning_rate": 0.1, "members": params.get("size", 1), "checksum": float(checksum)}
        return {"resident_weights": {"weights": after}, "resident_state": {}}, metrics
