"""Runs that wait for other runs."""

import sqlalchemy as sa
from alembic import op

revision = "0008"
down_revision = "0007"


def upgrade() -> None:
    """Add the columns."""
    op.add_column("runs", sa.Column("after", sa.Text, nullable=False, server_default="[]"))
    op.add_column("runs", sa.Column("is_blocked", sa.Boolean, nullable=False, server_default=sa.false()))
