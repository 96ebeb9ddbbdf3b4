"""A site's state folder: its privacy budget, the log of what it sent, and the errors that it kept to itself."""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from tempfile import mkdtemp
from urllib.parse import quote

import msgspec

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.storage.run_lookup import get_state_home
from ripieno.orchestrator.federate.sites.privacy_budget import PrivacyBudget, PrivacyLimit
from ripieno.orchestrator.federate.sites.site_config import SiteConfig
from ripieno.orchestrator.federate.sites.site_errors import CannotJoin, Refusal
from ripieno.orchestrator.spec import Spec
from ripieno.trainers.errors import AccountantMissing
from ripieno.trainers.weights.privacy_loss_metadata import PrivacyEvent

SENT_FILE = "sent.jsonl"
ERRORS_FILE = "errors.log"


@dataclass(frozen=True, slots=True)
class SiteRecords:
    """An open state folder. Its methods raise CannotJoin if they cannot write, so nothing is sent unrecorded."""

    folder: Path
    budget: PrivacyBudget

    def record_answer(self, fields: Mapping[str, object]) -> None:
        """Append a line to the log of what was sent."""
        _append(self.folder / SENT_FILE, msgspec.json.encode({"time": datetime.now(UTC), **fields}) + b"\n")

    def conceal_error(self, type_name: str, text: str) -> str:
        """Keep an error's text and traceback here, and return what the server may be told."""
        reference = secrets.token_hex(4)
        entry = f"{datetime.now(UTC):%FT%TZ} reference {reference}\n{text.rstrip()}\n\n"
        _append(self.folder / ERRORS_FILE, entry.encode(errors="backslashreplace"))
        return f"{type_name}, reference {reference} in the site's {ERRORS_FILE}"


def open_records(site: SiteConfig, name: str, spec: Spec | None, notify: Callable[[str], None]) -> SiteRecords:
    """Open or create the site's state folder, and check its budget. Raises CannotJoin."""
    limit = _choose_limit(site, spec)
    folder = (site.state or get_state_home() / "sites" / f"site-{quote(name, safe='')}").absolute()
    try:
        _append(folder / SENT_FILE, b"")
    except CannotJoin as error:
        if site.state or spec:
            raise
        notify(Warn.DELAYED.line(str(error)))
        folder = Path(mkdtemp(prefix="ripieno-site-records-"))
    notify(f"keeping this site's records in {folder}")
    budget = PrivacyBudget(folder, limit)
    try:
        if limit:
            limit.compute_spent([PrivacyEvent(1.0, 1, 1.0)])  # finds a missing accountant before the first round
        if site.new_budget:
            budget.create()
        spent = budget.describe()
    except (Refusal, AccountantMissing) as error:
        raise CannotJoin(str(error)) from None
    except OSError as error:
        raise CannotJoin(f"the privacy budget in {folder} cannot be used: {error}. Repair that file") from None
    if spent:
        notify(spent)
    return SiteRecords(folder, budget)


def _choose_limit(site: SiteConfig, spec: Spec | None) -> PrivacyLimit | None:
    privacy = spec.federate.local.privacy if spec and spec.federate else None
    if privacy is None:
        if site.epsilon is not None or site.new_budget:
            raise CannotJoin("--epsilon and --new-budget need a --spec that sets federate.local.privacy. Give one")
        return None
    limits = [epsilon for epsilon in (site.epsilon, privacy.epsilon) if epsilon is not None]
    before = tuple(PrivacyEvent(**steps.model_dump()) for steps in privacy.before)
    return PrivacyLimit(min(limits), privacy.delta, before) if limits else None


def _append(file: Path, data: bytes) -> None:
    try:
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with os.fdopen(os.open(file, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600), "ab") as stream:
            stream.write(data)
            stream.flush()
            os.fsync(stream.fileno())
    except OSError as error:
        raise CannotJoin(f"cannot write to {file} ({error.strerror}). Give a writable folder as --state") from None
