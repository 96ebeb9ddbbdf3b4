"""The combinations that Ripieno may refuse, before a wrong update. All others must train."""

from typing import NamedTuple

BALANCED = ("ddp", "fsdp", "hsdp", "zero", "backup")


class Refusal(NamedTuple):
    """A cause, a pattern that the `LoopError` must match, and the values to which it applies, by dimension."""

    cause: str
    pattern: str
    values: dict[str, tuple[str, ...]]


REFUSALS = (
    Refusal(
        "Accelerate has not prepared the loader",
        r"accelerator\.prepare",
        {"loader": ("subclass", "stateful", "shards"), "wrapper": BALANCED, "framework": ("accelerate",)},
    ),
    Refusal(
        "moved batches would bypass the loader's own iteration",
        "ShiftingLoader|StatefulLoader",
        {"loader": ("subclass", "stateful"), "wrapper": BALANCED},
    ),
    Refusal(
        "an index means another sample on each rank",
        "data sets .* differ",
        {"loader": ("shards", "object_shards"), "wrapper": BALANCED},
    ),
    Refusal(
        "a rank cannot derive the others' batches",
        "DistributedSampler",
        {"loader": ("shards",), "wrapper": ("backup", "share")},
    ),
    Refusal(
        "a collective first appears when batches may have moved",
        "collective|all_reduce",
        {"loss": ("later_collective",), "wrapper": BALANCED},
    ),
    Refusal(
        "a collective in a pass lacks the lost rank's value",
        "collective|all_reduce",
        {"loss": ("collective", "logged_collective"), "event": ("kill",)},
    ),
)


def list_refusals(combination):
    return [
        refusal
        for refusal in REFUSALS
        if all(getattr(combination, name) in values for name, values in refusal.values.items())
    ]
