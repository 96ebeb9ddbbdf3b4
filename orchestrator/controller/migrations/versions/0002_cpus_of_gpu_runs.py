"""Columns for the CPUs that a GPU run needs."""

import sqlalchemy as sa
from alembic import op

revision, down_revision = "0002", "0001"


def upgrade() -> None:
    """Add the columns, with 0 for existing runs."""
    for name in ("cpus", "cpus_each"):
        op.add_column("runs", sa.Column(name, sa.Double, nullable=False, server_default="0"))
