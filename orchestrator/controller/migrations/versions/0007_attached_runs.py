"""Runs whose engine is the process of a user's script."""

import sqlalchemy as sa
from alembic import op

revision = "0007"
down_revision = "0006"


def upgrade() -> None:
    """Add the column."""
    op.add_column("runs", sa.Column("attachment", sa.Text, nullable=False, server_default="null"))
