"""A check that Databricks' Unity Catalog would create a model. Imported by the writer process only."""

from __future__ import annotations

from contextlib import suppress
from urllib.parse import urlsplit

from databricks.sdk import WorkspaceClient
from databricks.sdk.config import Config
from databricks.sdk.errors import NotFound, PermissionDenied

from ripieno.orchestrator.tracking.access_problems import Problem, summarize_error

TIMEOUT_S = 10
CREATING = frozenset(("CREATE_MODEL", "CREATE_FUNCTION", "ALL_PRIVILEGES"))


def check_schema(registry: str, model: str) -> Problem | None:
    """Return why the new model CATALOG.SCHEMA.MODEL could not be created, or None if no reason is found.

    A missing grant is only a warning, because a user may also own the schema through nested groups.
    """
    name = model.rpartition(".")[0]
    with suppress(Exception):  # MLflow has reached the registry, perhaps with credentials that only it understands
        profile = urlsplit(registry).netloc or None
        config = Config(profile=profile, http_timeout_seconds=TIMEOUT_S, retry_timeout_seconds=1)
        workspace = WorkspaceClient(config=config)
        try:
            owner = workspace.schemas.get(name).owner
        except (NotFound, PermissionDenied) as error:
            why = f"Unity Catalog has no schema {name!r} that you may use ({summarize_error(error)})"
            if isinstance(error, NotFound):
                return Problem("server", f"{why}. Correct registered_as, or create the schema")
            return Problem("", f"{why}. Ask for USE SCHEMA")
        if not _may_create(workspace, name, owner):
            return Problem("", f"Unity Catalog lists no CREATE MODEL privilege for you on {name!r}. Ask {owner} for it")
    return None


def _may_create(workspace: WorkspaceClient, schema: str, owner: str | None) -> bool:
    user = workspace.current_user.me()
    if owner in (user.user_name, *(group.display for group in user.groups or ())):
        return True
    grants = workspace.grants.get_effective("schema", schema, principal=user.user_name).privilege_assignments
    privileges = (item.privilege for grant in grants or () for item in grant.privileges or ())
    return any(privilege and privilege.value in CREATING for privilege in privileges)
