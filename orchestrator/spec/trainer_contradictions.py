"""What the processes of one worker cannot do together, and a DeepSpeed config that says otherwise than the spec."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from difflib import get_close_matches
from math import ceil
from typing import Any

from pydantic import JsonValue

from orchestrator.searching.declaration import names, read_space
from orchestrator.searching.space import Choice
from orchestrator.spec.models import Spec
from orchestrator.spec.problems import Complaint, Keys, complaint, dotted
from orchestrator.spec.search import Search
from orchestrator.spec.train import Train
from orchestrator.spec.trainer import DeepspeedOptions, ranks_of
from trainers.optimizing.elementwise import ELEMENTWISE

TRAINER: Keys = ("train", "trainer")
PRECISION: Keys = ("train", "precision")
AUTO = "auto"
"""What a config says that leaves a value to others."""

MISSPELT = 0.85
"""How alike a key is to one that we know, from 0 to 1, if it can only be meant to be that one."""


def trainer_contradictions(spec: Spec, train: Train) -> Iterator[Complaint]:
    if train.trainer is None:
        return
    name, ranks = train.trainer.name, ranks_of(spec.resources.per_worker)
    stepping: dict[Keys, str] = {(): train.optimizer.name}
    stepping |= {("groups", number): group.name for number, group in enumerate(train.optimizer.groups) if group.name}
    for where, used in stepping.items():
        if train.steps_itself and used.lower() not in ELEMENTWISE:
            allowed = ", ".join(sorted(ELEMENTWISE))
            why = f"is {used}, which {name} cannot part among processes. Use one of {allowed}."
            yield complaint(("train", "optimizer", *where, "name"), why, TRAINER)
    if train.steps_itself and name == "deepspeed" and train.optimizer.groups:
        why = "cannot be had where deepspeed parts what the optimizer steps. Use trainer: fsdp or ddp."
        yield complaint(("train", "optimizer", "groups"), why, TRAINER)
    if train.batch_size < ranks:
        why = f"is {train.batch_size}, and each worker has {ranks} processes that part it. Use at least {ranks}."
        yield complaint(("train", "batch_size"), why, ("resources", "per_worker"))
    if train.late == "interrupt" and not train.steps_itself:
        why = f"is interrupt, and with {name} each gradient is finished. Use late: drop, or local_steps > 1."
        yield complaint(("train", "late"), why, TRAINER)
    if train.learning_rate_rule == "knee" and not train.steps_itself:
        why = f"is knee, whose tests have the whole model in one process, and not {name}. Use constant or proportional."
        yield complaint(("train", "learning_rate_rule"), why, TRAINER)
    if train.trainer.deepspeed is not None:
        yield from _config(train, train.trainer.deepspeed, ranks)


def trials_contradictions(spec: Spec, search: Search) -> Iterator[Complaint]:
    """Of a search's trials, whatever configuration they have."""
    if search.trainer is None:
        return
    name, ranks, where = search.trainer.name, ranks_of(spec.resources.per_worker), ("search", "trainer")
    if search.autohas is not None:
        why = f"is {name}, and the tries of autohas have one process each. Leave it out, or use asha."
        yield complaint(where, why, ("search", "method"))
    for cost in search.objectives.keys() & {"flops", "latency_s"}:
        why = f"is of a model in one process, and {name} has it in {ranks}. Leave it out, or use parameters."
        yield complaint(("search", "objectives", cost), why, where)
    used: dict[str, list[tuple[Keys, Any]]] = {
        "batch_size": [(("search", "batch_size"), search.batch_size)],
        "optimizer.name": [(("search", "optimizer", "name"), search.optimizer.name)],
    }
    keys: Keys
    for place, parameter in names(read_space(search.space)[0]):
        domain = parameter.domain
        values = [option.value for option in domain.options] if isinstance(domain, Choice) else [domain.low]
        used.setdefault(parameter.name, []).extend((("search", "space", *place), value) for value in values)
    for keys, value in used["optimizer.name"]:
        if str(value).lower() not in ELEMENTWISE:
            allowed = ", ".join(sorted(ELEMENTWISE))
            yield complaint(keys, f"is {value}, which {name} cannot part among processes. Use one of {allowed}.", where)
    for keys, value in used["batch_size"]:
        if isinstance(value, int) and value < ranks:
            why = f"is {value}, and each worker has {ranks} processes that part it. Use at least {ranks}."
            yield complaint(keys, why, ("resources", "per_worker"))
    if search.trainer.deepspeed is not None:
        for key in search.trainer.deepspeed.config.keys() - {"zero_optimization"}:
            why = "cannot be given in a search, whose trials have settings of their own. Leave it out."
            yield complaint((*where, "deepspeed", "config", key), why)


def _config(train: Train, options: DeepspeedOptions, ranks: int) -> Iterator[Complaint]:
    """Each value of it that the spec gives too, and otherwise; and what cannot be had."""
    keys: Keys = (*TRAINER, "deepspeed", "config")
    said = _said(train, options, ranks)
    for path, (ours, expected) in said.items():
        given = _at(options.config, path)
        if given not in (None, AUTO) and not _same(given, expected):
            says = train.precision if ours == PRECISION else repr(expected)
            why = f"is {given!r}, and {dotted(ours)} says {says}. Give both the same, or leave this one out."
            yield complaint((*keys, *path), why, ours)
    known = {path[0] for path in (*said, *INSTEAD)}
    for key in sorted(options.config.keys() - known):  # DeepSpeed itself would not notice
        for near in get_close_matches(key, known, 1, MISSPELT):
            yield complaint((*keys, key), f"is nothing that DeepSpeed knows; did you mean {near!r}?", TRAINER)
    for path, instead in INSTEAD.items():
        if _at(options.config, path) not in (None, AUTO, 0):
            yield complaint((*keys, *path), f"cannot be given here: {instead}.", TRAINER)
    params = _at(options.config, ("optimizer", "params"))
    for name in params if isinstance(params, dict) else ():
        if name not in (*train.optimizer.options, *OF_THEIRS):
            why = f"is given, and train.optimizer has no {name}. Give it there."
            yield complaint((*keys, "optimizer", "params", name), why, ("train", "optimizer"))
    for what in ("offload_param", "offload_optimizer"):
        path = ("zero_optimization", what, "device")
        if _at(options.config, path) == "nvme":
            why = "is nvme, and between steps all has to be in memory. Use cpu."
            yield complaint((*keys, *path), why, TRAINER)
    if options.stage < 3 and _at(options.config, ("zero_optimization", "offload_param")) is not None:
        why = f"needs weights in parts, which stage {options.stage} leaves whole. Use stage: 3."
        yield complaint((*keys, "zero_optimization", "offload_param"), why, (*TRAINER, "deepspeed", "stage"))


INSTEAD: Mapping[tuple[str, ...], str] = {
    ("scheduler",): "train.learning_rate_schedule is the schedule",
    ("amp", "enabled"): "train.precision says how passes compute",
    ("elasticity", "enabled"): "train.workers may have a min and a max",
    ("fp16", "loss_scale"): "the scale follows the gradients, as with 0",
}
"""Keys of a DeepSpeed config, and what does it."""

OF_THEIRS = ("torch_adam", "adam_w_mode")
"""Options by which DeepSpeed chooses among its own optimizers."""


def _said(train: Train, options: DeepspeedOptions, ranks: int) -> Mapping[tuple[str, ...], tuple[Keys, Any]]:
    """By key of a DeepSpeed config, where the spec says the same thing, and what."""
    optimizer, each = train.optimizer, ceil(train.batch_size / ranks)
    pass_size = min(train.micro_batch_size or each, each)
    return {
        ("train_batch_size",): (("train", "batch_size"), train.batch_size),
        ("train_micro_batch_size_per_gpu",): (("train", "micro_batch_size"), pass_size),
        ("gradient_accumulation_steps",): (("train", "micro_batch_size"), ceil(each / pass_size)),
        ("gradient_clipping",): (("train", "clip_norm"), train.clip_norm or 0.0),
        ("bf16", "enabled"): (PRECISION, train.precision == "bfloat16"),
        ("fp16", "enabled"): (PRECISION, train.precision == "float16"),
        ("torch_autocast", "enabled"): (PRECISION, train.precision != "float32"),
        ("zero_optimization", "stage"): ((*TRAINER, "deepspeed", "stage"), options.stage),
        ("optimizer", "type"): (("train", "optimizer", "name"), optimizer.name),
        **{
            ("optimizer", "params", name): (("train", "optimizer", name), value)
            for name, value in optimizer.options.items()
        },
    }


def _at(config: JsonValue, path: tuple[str, ...]) -> JsonValue:
    """What lies there; None: nothing."""
    for key in path:
        config = config.get(key) if isinstance(config, dict) else None
    return config


def _same(given: JsonValue, expected: Any) -> bool:
    if isinstance(given, str) and isinstance(expected, str):
        return given.lower() == expected.lower()
    return bool(given == expected)
