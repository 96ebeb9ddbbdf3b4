"""Configurations that a user has picked: their check against the space, and their missing values."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from random import Random

from ripieno.orchestrator.engine.core.messages import Json
from ripieno.orchestrator.engine.spaces.search_space import Choice, Config, Domain, Float, Int, Space
from ripieno.orchestrator.engine.spaces.space_parsing import walk_parameters
from ripieno.orchestrator.errors import OrderRefused
from ripieno.orchestrator.text_formatting import did_you_mean

COMPLETIONS = 1000  # attempts to complete a configuration within the constraints


def complete_config(space: Space, given: Config, seed: str) -> Config:
    """Return a configuration with the given values, if one can be found, and otherwise an empty one."""
    random = Random(seed)
    for _ in range(COMPLETIONS):
        config = space.complete(given, random)
        if all(name in config and config[name] == value for name, value in given.items()) and space.allows(config):
            return config
    return {}


def complete_added_config(space: Space, given: Config, seed: str) -> dict[str, Json]:
    """Return a configuration with the given values. Raises OrderRefused."""
    check_added_values(given, ((parameter.name, parameter.domain) for _, parameter in walk_parameters(space)))
    if not (config := complete_config(space, given, seed)):
        raise OrderRefused(
            f"{json.dumps(given)} violates search.constraints, or combines parameters that belong to different "
            "choices. Correct its values"
        )
    return dict(config)


def check_added_values(given: Config, parameters: Iterable[tuple[str, Domain]]) -> None:
    """Raise OrderRefused unless each value lies in a domain of its name."""
    domains: dict[str, list[Domain]] = {}
    for name, domain in parameters:
        domains.setdefault(name, []).append(domain)
    for name, value in given.items():
        if name not in domains:
            known = ", ".join(domains) or "none so far"
            raise OrderRefused(f"{name!r} is not among the search's parameters ({known}){did_you_mean(name, domains)}")
        if not any(value in domain for domain in domains[name]):
            raise OrderRefused(
                f"{name} is {value!r}, but the search space has {_describe_domain(domains[name][0])}. To change the "
                "space, finish the search and continue it with search.extends"
            )


def list_drawn_parameters(distributions: Iterable[Mapping[str, str]]) -> Sequence[tuple[str, Domain]]:
    """Return the space that the trials of an Optuna objective have shown, given their distributions as JSON."""
    distinct = dict.fromkeys(item for drawn in distributions for item in drawn.items())
    return [(name, _read_distribution(text)) for name, text in distinct]


def _read_distribution(text: str) -> Domain:
    distribution = json.loads(text)
    attributes = distribution["attributes"]
    if "choices" in attributes:
        return Choice.of(*attributes["choices"])
    kind = Int if distribution["name"].startswith("Int") else Float
    return kind(attributes["low"], attributes["high"])


def _describe_domain(domain: Domain) -> str:
    if isinstance(domain, Choice):
        return f"the choices {', '.join(repr(option.value) for option in domain.options)}"
    return f"{'integers' if isinstance(domain, Int) else 'numbers'} from {domain.low:g} to {domain.high:g}"
