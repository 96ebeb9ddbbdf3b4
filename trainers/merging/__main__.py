"""Merges files into files: `python -m ripieno.merging METHOD --out FOLDER [--base MODEL] [--option A=B] MODEL …`.

A model is a .safetensors file, a folder with shards, or hf:OWNER/NAME. Nothing is written before all is checked: exit
status 2, with a line for everything that is wrong.
"""

from __future__ import annotations

import argparse
import ctypes
import errno
import json
import os
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any, TypeAlias, TypeVar

import torch

from trainers.errors import TrainersError
from trainers.merging import (
    METHODS,
    MergeError,
    Plan,
    describe_bytes,
    differences,
    incompatible,
    merge_to_folder,
    method_of,
    open_source,
    unusable,
)
from trainers.merging.apply import How
from trainers.merging.check import idle
from trainers.merging.errors import ConfigurationInvalid, SourceInvalid, SourceNonFinite
from trainers.merging.hub import place_of
from trainers.merging.method import Options, Recipe
from trainers.merging.shards import MANIFEST, SHARD_BYTES, UNFINISHED
from trainers.merging.sources import Source
from trainers.merging.to_residual import RESIDUAL, write_residual
from trainers.merging.to_signature import SIGNATURE, write_signature

IMPOSSIBLE = (errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOTDIR, errno.ENOENT, errno.ENAMETOOLONG)
"""What is wrong with --out, rather than with the disk."""

MOST_THREADS = 4
"""By default: each takes the memory of a tensor, and more of them only wait for the disk."""

Writer: TypeAlias = Callable[[Source, Source, Path, Options], None]
"""Of a model and its base, into a folder."""

KEPT_BYTES = {-1: 1 << 28, -3: 1 << 25}
"""What glibc keeps of freed memory, and up to which size it keeps it at all: by its numbers for M_TRIM_THRESHOLD and
M_MMAP_THRESHOLD."""

T = TypeVar("T")


def program() -> None:
    """`main` as a process. A signal ends it in order, so that nothing is left; one that is ignored, stays so."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, _interrupted)
    if keep := getattr(ctypes.CDLL(None), "mallopt", None):  # or each tensor's pages are fetched anew from the system
        for what, size_bytes in KEPT_BYTES.items():
            keep(what, size_bytes)
    torch.set_num_threads(1)  # `--threads` share the work out; torch's own would spin between two small pieces of it
    status = main()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(status)  # to take apart what torch consists of, as Python would, takes half a second


def _interrupted(number: int, frame: FrameType | None) -> None:
    print("interrupted; nothing was written", file=sys.stderr)
    sys.exit(128 + number)


def main(arguments: Sequence[str] | None = None) -> int:
    """The exit status."""
    asked = _parser().parse_intermixed_args(arguments)
    try:
        return _merged(asked)
    except OSError as error:
        what, file = error.strerror or str(error), error.filename or asked.out
        print(f"--out {asked.out}: the system refused {file}: {what}", "nothing was written", sep="\n", file=sys.stderr)
        return 2 if error.errno in IMPOSSIBLE else 1


def _merged(asked: argparse.Namespace) -> int:
    if asked.method in WRITERS:
        return _of_base(asked, *WRITERS[asked.method])
    errors: list[TrainersError] = []
    configured = asked.method.endswith((".yaml", ".yml"))
    plan = _configured(asked, errors) if configured else _planned(asked, errors)
    taken = _is_taken(asked.out)
    if errors or taken or plan is None:
        there = [f"--out {asked.out} is not empty; give a folder that is, or is not there"] if taken else []
        print(*errors, *there, "nothing was written", sep="\n", file=sys.stderr)
        return 2
    models = "one model" if len(plan.models) == 1 else f"{len(plan.models)} models"
    print(f"{len(plan.result):,} tensors of {models}; takes {describe_bytes(plan.peak_bytes)} at most")
    try:
        manifest = merge_to_folder(plan, asked.out, asked.shard_bytes)
    except MergeError as error:
        found = unusable(plan.models, allow_unrelated=True) if isinstance(error, SourceNonFinite) else [error]
        print(*found, "nothing was written", sep="\n", file=sys.stderr)
        return 2
    made = list(manifest["tensors"].values())
    print(*(f"{made.count(how)} {how}" for how in dict.fromkeys(made)), sep=", ")
    if kept := [name for name, how in manifest["tensors"].items() if how == How.KEPT]:
        print(f"kept from {plan.sources[0].name}: {', '.join(kept)}")
    print(f"{asked.out / MANIFEST} says what was merged from what")
    return 0


def _of_base(asked: argparse.Namespace, recipe: Recipe, write: Writer) -> int:
    """Writes what one model changed of its base."""
    errors: list[TrainersError] = []
    named = [*asked.models, asked.base] if asked.base else asked.models
    found = [_tried(errors, SourceInvalid, partial(_open, name)) for name in named]
    models = [model for model in found if model is not None]
    _tried(errors, MergeError, lambda: recipe.require_sources(len(asked.models), with_base=bool(asked.base)))
    options = _tried(errors, MergeError, lambda: recipe.options(_options(asked.option)))
    if not errors:
        errors.extend(differences(models))
    taken = [f"--out {asked.out} is not empty; give a folder that is, or is not there"] * _is_taken(asked.out)
    if errors or taken or options is None:
        print(*errors, *taken, "nothing was written", sep="\n", file=sys.stderr)
        return 2
    try:
        write(models[0], models[1], asked.out, options)
    except MergeError as error:
        print(error, "nothing was written", sep="\n", file=sys.stderr)
        return 2
    return 0


def _residual(model: Source, base: Source, out: Path, options: Options) -> None:
    packed = write_residual(model, base, out, options["share"])
    what = "to the last bit" if packed.exact else f"with {packed.kept:.1%} of the squared change"
    print(f"{describe_bytes(packed.bytes)} for a model of {describe_bytes(packed.model_bytes)}, {what}")
    print(f"{out} is read as the model, as long as {base.name} is there")


def _signature(model: Source, base: Source, out: Path, options: Options) -> None:
    written = write_signature(model, base, out, options["layers"])
    print(f"{describe_bytes(sum(tensor.nbytes for tensor in written.values()))} for {', '.join(written)}")
    print(f"{out} is a source of task_arithmetic, which adds it to its --base, alpha times")


WRITERS: Mapping[str, tuple[Recipe, Writer]] = {
    RESIDUAL.name: (RESIDUAL, _residual),
    SIGNATURE.name: (SIGNATURE, _signature),
}
"""Of what is no merge, and is asked for like one."""


def _planned(asked: argparse.Namespace, errors: list[TrainersError]) -> Plan | None:
    """By the command line. With errors, or None: it cannot be."""
    method = _tried(errors, MergeError, lambda: method_of(asked.method))
    options = None if method is None else _tried(errors, MergeError, lambda: method.options(_options(asked.option)))
    base = _tried(errors, SourceInvalid, partial(_open, asked.base)) if asked.base else None
    found = [_tried(errors, SourceInvalid, partial(_open, name, base)) for name in asked.models]
    sources, with_base = tuple(model for model in found if model is not None), bool(asked.base)
    if method is not None:
        given = options or {}
        _tried(errors, MergeError, lambda: method.require_sources(len(found), with_base=with_base, options=given))
    if sources and len(sources) == len(found) and with_base == (base is not None):
        same = [] if base is None or method is None or not method.needs_base else idle(base, sources)
        errors.extend(same or _unlike(asked, sources if base is None else (base, *sources)))
    if method is None or options is None:
        return None
    return Plan(method, options, sources, base if method.needs_base else None, asked.threads)


def _open(name: str, base: Source | None = None) -> Source:
    return open_source(name, place_of(name), base)


def _configured(asked: argparse.Namespace, errors: list[TrainersError]) -> Plan | None:
    """By a configuration of mergekit, which names the models."""
    if asked.models or asked.base or asked.option:
        errors.append(ConfigurationInvalid(asked.method, ("it names the models, their base and what to do itself",)))
        return None
    from trainers.merging.mergekit import plan_of  # and YAML, which no other merge waits for

    plan = _tried(errors, MergeError, lambda: plan_of(Path(asked.method), asked.threads))
    if plan is not None:
        errors.extend(_unlike(asked, plan.models))
    return plan


def _unlike(asked: argparse.Namespace, models: Sequence[Source]) -> Sequence[MergeError]:
    """What keeps these from being merged."""
    unlike = differences(models, keep_heads=asked.keep_heads)
    return unlike or incompatible(models, allow_unrelated=asked.allow_unrelated)


def _is_taken(out: Path) -> bool:
    """Whether there is anything but what a merge that was killed has left."""
    return any(path.name != UNFINISHED for path in out.iterdir()) if out.is_dir() else out.exists()


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m ripieno.merging", description="Merge model files tensor by tensor."
    )
    what = (
        "or a mergekit configuration file; or residual, to store one MODEL compactly as its difference from --base; "
        "or signature, to extract that difference as a patch for other models"
    )
    parser.add_argument("method", help=f"one of {', '.join(METHODS)}; {what}")
    parser.add_argument(
        "models", nargs="*", metavar="MODEL", help="a .safetensors file, a folder with shards, or hf:OWNER/NAME"
    )
    parser.add_argument("--out", type=Path, required=True, metavar="FOLDER", help="output folder, created if missing")
    parser.add_argument("--base", metavar="MODEL", help="model that the sources were fine-tuned from")
    parser.add_argument(
        "--option", action="append", default=[], metavar="NAME=VALUE", help="option of the method; repeatable"
    )
    parser.add_argument(
        "--shard-bytes", type=_count, default=SHARD_BYTES, metavar="N", help="maximum size of one output file"
    )
    parser.add_argument(
        "--threads", type=_count, default=_threads(), metavar="N", help="number of tensors to merge at once"
    )
    parser.add_argument(
        "--keep-heads", action="store_true", help="copy tensors that the models do not share from the first MODEL"
    )
    parser.add_argument("--allow-unrelated", action="store_true", help="allow models with different initializations")
    return parser


def _count(given: str) -> int:
    if not given.isdecimal() or not int(given):
        raise argparse.ArgumentTypeError(f"{given!r} is no whole number, 1 or more")
    return int(given)


def _threads() -> int:
    """As many as there are cores to use, up to MOST_THREADS."""
    return min(len(os.sched_getaffinity(0)), MOST_THREADS)


def _options(given: Sequence[str]) -> Mapping[str, Any]:
    """Values as JSON, and as text where they are none."""
    options = {}
    for pair in given:
        name, _, value = pair.partition("=")
        try:
            options[name] = json.loads(value)
        except ValueError:
            options[name] = value
    return options


def _tried(errors: list[TrainersError], expected: type[TrainersError], make: Callable[[], T]) -> T | None:
    """What it makes, or None, its error being one more of those."""
    try:
        return make()
    except expected as error:
        errors.append(error)
        return None


if __name__ == "__main__":
    program()
