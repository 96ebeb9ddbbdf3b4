"""The settings that operators change while the controller runs: the team's policy, and maintenance."""

from __future__ import annotations

from functools import lru_cache
from typing import Annotated, Literal
from urllib.parse import urlsplit

import structlog
from pydantic import AfterValidator, Field, ValidationError, field_validator
from sqlalchemy import Column, MetaData, String, Table, Text, bindparam, delete, insert, select

from ripieno.cluster.confinement.variables import NEVER_PASSED
from ripieno.orchestrator.controller import prometheus_metrics
from ripieno.orchestrator.controller.run_queue import Queue
from ripieno.orchestrator.runs.client.errors import Refused
from ripieno.orchestrator.spec.shared_sections import Section

Count = Annotated[int, Field(ge=0, le=1_000_000)]
Hours = Annotated[float, Field(ge=0, le=1e9)]
Name = Annotated[str, Field(min_length=1, max_length=200)]
_log = structlog.get_logger()


def _require_absolute(path: str) -> str:
    if not path.startswith("/") or "\0" in path:
        raise ValueError(f"{path[:200]!r} must be an absolute path")
    return path


AbsolutePath = Annotated[str, AfterValidator(_require_absolute)]


class AccountPolicy(Section):
    """The limits of a user or project. None means no limit.

    Attributes:
        share: Fair-share weight.
        cpus, gpus: Most CPUs (of runs without GPUs) and GPUs at a time.
        cpu_hours, gpu_hours: Most hours in 30 days.
        guaranteed_cpus, guaranteed_gpus: Most that non-preemptible runs may hold at a time.
        max_priority: Highest priority that a user may set.
        max_run_h: Most hours that one run may hold resources.
        max_queued: Most unfinished runs.
    """

    share: float = Field(default=1.0, gt=0, le=1e6)
    cpus: Count | None = None
    gpus: Count | None = None
    cpu_hours: Hours | None = None
    gpu_hours: Hours | None = None
    guaranteed_cpus: Count | None = None
    guaranteed_gpus: Count | None = None
    max_priority: int | None = Field(default=None, ge=0, le=1000)
    max_run_h: float | None = Field(default=None, gt=0, le=1e6)
    max_queued: Count | None = 10_000

    def get_quota(self, kind: str) -> int | None:
        return self.gpus if kind == "GPU" else self.cpus

    def get_hours(self, kind: str) -> float | None:
        return self.gpu_hours if kind == "GPU" else self.cpu_hours

    def get_guarantee(self, kind: str) -> int | None:
        return self.guaranteed_gpus if kind == "GPU" else self.guaranteed_cpus


class Webhook(Section):
    """A destination for notifications about runs that end in one of `statuses`, or are "hung".

    Attributes:
        all_runs: Notify about every run, not only those that name this webhook in `schedule.notify`.
        nodes: Also notify when a node's state changes.
    """

    url: str = Field(max_length=2000, pattern=r"^[!-~]+$")
    statuses: list[Literal["done", "failed", "cancelled", "hung"]] = Field(default=["done", "failed", "cancelled"])
    all_runs: bool = False
    nodes: bool = False

    @field_validator("url")
    @classmethod
    def _check_url(cls, url: str) -> str:
        parts = urlsplit(url)
        if parts.scheme not in ("http", "https") or not parts.hostname or parts.port == 0 or "@" in parts.netloc:
            raise ValueError("must be an http:// or https:// URL without a user name")
        return url


class Isolation(Section):
    """The permissions of confined runs, besides their own folders and shared data.

    Attributes:
        read_paths, write_paths: Further paths. `{user}` stands for the name of the run's user.
        hidden_paths: Paths that are not shared data.
        variables: Further environment variables of the hosts, as names or patterns such as `AWS_*`.
        images: The values that `environment.image` may have.
        trusted_users: Users whose runs are not confined, or "*" for all.
    """

    read_paths: list[AbsolutePath] = Field(default=[])
    write_paths: list[AbsolutePath] = Field(default=[])
    hidden_paths: list[AbsolutePath] = Field(default=[])
    variables: list[Name] = Field(default=[])
    images: list[str] = Field(default=[])
    trusted_users: list[Name] = Field(default=[])

    @field_validator("variables")
    @classmethod
    def _check_variables(cls, names: list[str]) -> list[str]:
        if refused := [name for name in names if name in NEVER_PASSED]:
            raise ValueError(f"a run with {refused[0]} is not confined; remove it, or use trusted_users")
        return names

    def trusts(self, user: str) -> bool:
        return user in self.trusted_users or "*" in self.trusted_users


class TeamPolicy(Section):
    """Limits, retention, webhooks and isolation.

    Attributes:
        default: Limits of every account, key by key, unless `accounts` or a command-line flag sets that key.
        retention_days: Days after which a finished run is deleted; None keeps all.
        reclaim_shares: A run beyond its account's share may be stopped once for another account, whatever it loses.
    """

    default: AccountPolicy = AccountPolicy()
    accounts: dict[Name, AccountPolicy] = Field(default={})
    retention_days: float | None = Field(default=None, gt=0, le=36_500)
    reclaim_shares: bool = False
    webhooks: dict[Name, Webhook] = Field(default={})
    isolation: Isolation = Isolation()

    def dump(self, *, with_urls: bool = True) -> str:
        """Return the keys that were set, as JSON. A webhook's URL is a secret."""
        hidden = None if with_urls else {"webhooks": {"__all__": {"url"}}}
        return self.model_dump_json(exclude_unset=True, exclude=hidden)


class Maintenance(Section):
    """While `mode` is "hold" no run starts. With "drain", running runs are also stopped and requeued."""

    mode: Literal["", "hold", "drain"] = ""
    reason: str = ""

    def describe(self) -> str:
        return "the cluster is held for maintenance" + (f": {self.reason}" if self.reason else "")


def parse_policy(text: bytes | str) -> TeamPolicy:
    """Parse a policy given as JSON. Raises Refused with every problem."""
    try:
        return TeamPolicy.model_validate_json(text)
    except ValidationError as error:
        problems = []
        for problem in error.errors():
            keys, message = problem["loc"], problem["msg"].removeprefix("Value error, ")
            if problem["type"] == "extra_forbidden":
                sections: dict[int | str, type[Section]] = {"webhooks": Webhook, "isolation": Isolation}
                section = TeamPolicy if len(keys) == 1 else sections.get(keys[0], AccountPolicy)
                message = f"unknown key; use one of {', '.join(section.model_fields)}"
            problems.append(f"  {'.'.join(map(str, keys)) or 'the file'}: {message}")
        raise Refused("\n".join(["the policy is invalid and was not changed:", *problems])) from None


_TABLE = Table("settings", MetaData(), Column("name", String(100), primary_key=True), Column("value", Text))
_VALUE = select(_TABLE.c.value).where(_TABLE.c.name == bindparam("name"))
_NAMES = {TeamPolicy: "policy", Maintenance: "maintenance"}


def load_setting[Setting: (TeamPolicy, Maintenance)](queue: Queue, kind: type[Setting]) -> Setting:
    """Return the stored setting, or the default. Raises QueueUnusable."""
    rows = queue.execute(_VALUE, {"name": _NAMES[kind]})
    try:
        setting = _parse_cached(kind, rows[0].value if rows else "{}")
    except ValidationError:  # damaged, or from a newer release: alert, but keep scheduling
        prometheus_metrics.PASS_ERRORS.inc()
        _log.error("setting_unreadable", name=_NAMES[kind])
        return kind()
    assert isinstance(setting, kind)
    return setting


def save_setting(queue: Queue, setting: TeamPolicy | Maintenance) -> None:
    """Replace a stored setting. Raises QueueUnusable."""
    name = _NAMES[type(setting)]
    with queue.transaction() as connection:
        connection.execute(delete(_TABLE).where(_TABLE.c.name == name))
        connection.execute(insert(_TABLE).values(name=name, value=setting.model_dump_json(exclude_unset=True)))


@lru_cache(maxsize=4)
def _parse_cached(kind: type[Section], text: str) -> Section:
    return kind.model_validate_json(text)
