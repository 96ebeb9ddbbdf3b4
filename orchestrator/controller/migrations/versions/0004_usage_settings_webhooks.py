"""Usage records, operator settings, webhook deliveries, expiring tokens, run times and memory requests."""

from math import ceil, isfinite

import sqlalchemy as sa
from alembic import op

revision, down_revision = "0004", "0003"


def upgrade() -> None:
    """Add the columns and tables, and record what existing runs have used."""
    for name in ("memory_each", "ran_s"):
        op.add_column("runs", sa.Column(name, sa.Double, nullable=False, server_default="0"))
    op.add_column("users", sa.Column("expires_s", sa.Double, nullable=False, server_default="0"))
    op.create_table(
        "settings", sa.Column("name", sa.String(100), primary_key=True), sa.Column("value", sa.Text, nullable=False)
    )
    op.create_table(
        "notifications",
        sa.Column("number", sa.Integer, primary_key=True),
        *(sa.Column(name, sa.String, nullable=False) for name in ("webhook", "body")),
        sa.Column("attempts", sa.Integer, nullable=False),
        sa.Column("due_s", sa.Double, nullable=False),
    )
    usage = op.create_table(
        "usage",
        sa.Column("number", sa.Integer, primary_key=True),
        *(sa.Column(name, sa.String, nullable=False) for name in ("run", "user", "account", "kind")),
        *(sa.Column(name, sa.Double, nullable=False) for name in ("size", "start_s", "end_s")),
    )
    op.create_index("ix_usage_end_s", "usage", ["end_s"])
    _record_past_usage(usage)


def _record_past_usage(usage: sa.Table) -> None:
    """Only totals were stored, so each run is taken to have held its last allocation without interruption."""
    names = ("run", "user", "account", "kind", "base", "each", "workers", "served_s", "changed_s")
    rows = []
    for run in op.get_bind().execute(sa.select(sa.table("runs", *map(sa.column, names)))).all():
        if run.served_s > 0 and isfinite(size := run.base + run.each * run.workers):
            size = max(1, ceil(round(size, 4)))
            owner = {"run": run.run, "user": run.user, "account": run.account, "kind": run.kind.partition(" ")[0]}
            rows.append(owner | {"size": size, "start_s": run.changed_s - run.served_s / size, "end_s": run.changed_s})
    op.bulk_insert(usage, rows)
