"""Validation rules for the keys that verbs share: `workers`, `environment`, `serve` and `registered_as`."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator

from ripieno.orchestrator.spec.top_level import OneVerb, Spec
from ripieno.orchestrator.spec.validation_errors import Keys, Violation, format_keys, format_value, reject

NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
IMAGE = re.compile(r"\w[\w.:/@+-]*")
RESERVED = {
    r"(RIPIENO|RAY)_.*": "Ripieno and Ray set it themselves",
    r"CUDA_VISIBLE_DEVICES": "use resources.per_worker.gpu",
    r"OMP_NUM_THREADS": "use the key `threads`",
    r"PYTHON(PATH|HOME)": "use environment.packages",
}
"""Variables that a spec cannot set, with the alternative."""

MODEL_NAME_PATTERN = re.compile(
    r"(?!\.\.|\.(?:@|$))[^/:@'\"]*[^/:@'\"\s][^/:@'\"]*(?:@(?!latest$|v\d+$)[\w-]+)?", re.IGNORECASE
)
"""NAME, or NAME@ALIAS."""


def validate_workers(spec: Spec) -> Iterator[Violation]:
    """Validate `workers` and `min_workers` of the spec's first stage."""
    section, keys = spec.section, (spec.verb, "workers")
    n, minimum = section.workers, section.min_workers
    if not isinstance(n, int):
        if n.min > n.max:
            why = f"is {n.min} but {format_keys(keys)}.max is {n.max}. Use min <= {n.max} or max >= {n.min}."
            yield reject((*keys, "min"), why, (*keys, "max"))
        if minimum is not None:
            why = (
                f"is {minimum}, but {format_keys(keys)} is the range {n}, which already sets the minimum. Remove the "
                "min_workers key."
            )
            yield reject((spec.verb, "min_workers"), why, keys)
        if spec.resources.placement == "strict_pack":
            why = (
                f"is {n}, but with resources.placement set to strict_pack, workers cannot be added later. Use a fixed "
                "number of workers, or set resources.placement to pack."
            )
            yield reject(keys, why, ("resources", "placement"))
    elif minimum is not None and minimum > n:
        fix = f"Use min_workers <= {n} or workers >= {minimum}."
        why = f"is {minimum} but {format_keys(keys)} is {n}, so the run could never start. {fix}"
        yield reject((spec.verb, "min_workers"), why, keys)


def locate_max_workers(spec: Spec) -> Keys:
    """Return the key path of the maximum number of workers."""
    keys: Keys = (spec.verb, "workers")
    return keys if isinstance(spec.section.workers, int) else (*keys, "max")


def validate_environment(spec: Spec) -> Iterator[Violation]:
    """Check names and values, and the options that exclude each other."""
    environment = spec.environment
    for key, names in (("variables", environment.variables), ("secrets", environment.secrets)):
        for name in names:
            yield from _validate_name(("environment", key), name)
    for name in environment.variables:
        if name in environment.secrets:
            yield reject(("environment", "variables", name), "is also in environment.secrets. Remove one.")
    for number, line in enumerate(environment.packages):
        if not line.strip() or not line.isprintable():
            yield reject(("environment", "packages", number), f"is {format_value(line)}, not one requirement.")
        elif line.lstrip().startswith(("-e", "--editable")):
            yield reject(("environment", "packages", number), "is editable. Give the folder without -e.")
    if environment.image is not None and not IMAGE.fullmatch(environment.image):
        why = f"is {format_value(environment.image)}, not an image name such as registry.example/team/train:1.2."
        yield reject(("environment", "image"), why)
    if environment.image is not None and environment.packages:
        why = "cannot be combined with environment.packages. Install the packages in the image."
        yield reject(("environment", "image"), why, ("environment", "packages"))


def _validate_name(keys: Keys, name: str) -> Iterator[Violation]:
    if not NAME.fullmatch(name):  # not shown in full: it may be a secret's value
        start = format_value(name.partition("=")[0][:8] + "…")
        yield reject(keys, f"has {start}, which is not a variable name. Use only letters, digits and _, and no value.")
    for pattern, alternative in RESERVED.items():
        if re.fullmatch(pattern, name):
            yield reject(keys, f"cannot set {name}; {alternative}.")


def validate_serve(spec: Spec) -> Iterator[Violation]:
    """Check that `serve` agrees with every stage of the spec."""
    stages: list[tuple[Keys, OneVerb]] = [((), spec)]
    stages += [(("then", number), stage) for number, stage in enumerate(spec.then) if len(stage.given) == 1]
    served = [((*place, stage.verb), stage.section) for place, stage in stages if stage.section.has_real_sites]
    serve = spec.serve
    if serve is None:
        if served:
            fix = "Add serve: {sites: [NAME, …]} and pass --serve HOST:PORT."
            yield reject((*served[0][0], "clients"), f"is sites, but no sites are listed. {fix}", ("serve",))
        return
    if not served:
        why = (
            "is set, but no stage has real federated clients (sites). Set federate.clients to `sites`, or remove the "
            "`serve` section."
        )
        yield reject(("serve",), why)
        return
    if not serve.address:
        yield reject(
            ("serve", "address"), "is missing. Set the address to listen on: ripieno run SPEC --serve HOST:PORT."
        )
    if duplicates := sorted(name for name, times in Counter(serve.sites).items() if times > 1):
        yield reject(("serve", "sites"), f"lists {', '.join(duplicates)} more than once. Remove the duplicates.")
    for keys, section in served:
        if (n := section.max_worker_count) > (named := len(serve.sites)):
            max_keys: Keys = ("workers",) if isinstance(section.workers, int) else ("workers", "max")
            why = (
                f"is {n} but serve.sites lists only {named}. Use {format_keys(max_keys)} <= {named}, "
                "or list more sites."
            )
            yield reject((*keys, *max_keys), why, ("serve", "sites"))


def validate_registered_name(spec: Spec) -> Iterator[Violation]:
    registered = spec.section.registered_as
    if registered is not None and not MODEL_NAME_PATTERN.fullmatch(registered):
        why = (
            f"is {registered!r}, but MLflow needs NAME or NAME@ALIAS. NAME cannot contain /, :, @ or quotes. ALIAS "
            "consists of letters, digits, _ and -, and cannot be latest or a version such as v1."
        )
        yield reject((spec.verb, "registered_as"), why)
