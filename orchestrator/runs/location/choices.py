"""The result of `choose_location`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.storage.uris import redact_credentials

SPEC = "set in the spec"
LABELS = {"uri": "tracking", "registry_uri": "registry", "experiment": "experiment", "parent_run_id": "parent"}
"""The keys of a spec's `tracking` section that are chosen, with their names in `--check`."""


class Choice(NamedTuple):
    """A value and its reason. A default is left out of the run's spec, so that a moved folder keeps its database."""

    value: str | None
    reason: str
    is_default: bool = False


class Notice(NamedTuple):
    """A warning about a setting that has no effect, or a record that goes elsewhere."""

    event: str
    message: str
    kind: Warn = Warn.UNUSED


@dataclass(frozen=True, slots=True)
class Location:
    """Where a run executes and logs.

    Attributes:
        cluster: A Ray address, or None for this machine.
        controller: The access file of the controller to which a script attaches the run, or None.
        tracking: The choices for the keys in `LABELS`. Empty if the run is not tracked.
    """

    cluster: Choice
    controller: Choice
    tracking: Mapping[str, Choice]
    notices: Sequence[Notice]

    @property
    def open_keys(self) -> list[str]:
        """The keys of `tracking` that the spec does not set."""
        return [key for key, choice in self.tracking.items() if choice.reason != SPEC]

    @property
    def adopted(self) -> dict[str, str | None]:
        """The values that a new run adds to its `tracking` section, so that it keeps them in any other shell."""
        return {key: self.tracking[key].value for key in self.open_keys if not self.tracking[key].is_default}

    def describe(self) -> dict[str, dict[str, str]]:
        """Return each choice's `value`, without credentials, and its `reason`."""
        tracking = {LABELS[key]: choice for key, choice in self.tracking.items()}
        untracked = {"tracking": Choice(None, "tracking.enabled is false")}
        choices = {"cluster": self.cluster, "controller": self.controller, **(tracking or untracked)}
        return {
            label: {"value": redact_credentials(choice.value or ""), "reason": choice.reason}
            for label, choice in choices.items()
        }

    def warn(self) -> None:
        """Log the notices."""
        for notice in self.notices:
            notice.kind.emit(notice.event, message=notice.message)
