"""The keys that a Task's search can vary, derived from the schema."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ripieno.orchestrator.engine.spaces.trial_settings import RULE_KEYS, SEED, apply_config
from ripieno.orchestrator.spec.search_section import Search
from ripieno.orchestrator.spec.shared_sections import ByMetric
from ripieno.orchestrator.spec.train_section import Train
from ripieno.orchestrator.text_formatting import did_you_mean

RUN_KEYS = ("workers", "min_workers", "trainer", "start", "registered_as", "checkpoints", "rebatch")
"""The keys that `search` shares with `train`, but that describe the run as a whole."""

SECTION_KEYS = tuple(key for key in Search.model_fields if key in Train.model_fields and key not in RUN_KEYS)
TOP_LEVEL_KEYS = (SEED, "task_args")
TRIAL_KEYS = (*SECTION_KEYS, *TOP_LEVEL_KEYS)
"""The keys that shape a trial's training. A parameter's name is one of them, or a dotted path into one."""

BY_OPTION = ("model", "optimizer", "task_args", *RULE_KEYS)
"""The mappings whose options are searched one by one."""


def explain_unsearchable(name: str) -> str:
    """Return why a parameter cannot have this name, or ""."""
    key, _, option = name.partition(".")
    if key in RULE_KEYS and option in ByMetric.model_fields:
        return f"must be the same in all trials. Set it as search.{name}."
    if key in TRIAL_KEYS and "" not in name.split("."):
        return f"is a whole mapping. Name one of its options, as {key}.NAME." if key in BY_OPTION and not option else ""
    if key in Search.model_fields:
        return f"must be the same in all trials. Set it as search.{key}."
    allowed = ", ".join(f"{key}.NAME" if key in BY_OPTION else key for key in sorted(TRIAL_KEYS))
    if key in Train.model_fields:
        return f"is a key of `train` that a search's trials do not have. Allowed: {allowed}."
    return f"is not a searchable parameter{did_you_mean(key, TRIAL_KEYS)} Allowed: {allowed}."


def configure_spec(search: Search, config: Mapping[str, Any]) -> dict[str, Any]:
    """Return a trial's own keys as the unvalidated data of a spec. Raises LookupError; see `apply_config`."""
    section = apply_config(search.model_dump(mode="json", include={*SECTION_KEYS}), config)
    top_level = {key: section.pop(key) for key in TOP_LEVEL_KEYS if key in section}
    return {**top_level, "search": {"workers": 1, **section}}
