"""Column for the number of hosts per worker."""

import sqlalchemy as sa
from alembic import op

revision, down_revision = "0003", "0002"


def upgrade() -> None:
    """Add the column, with 1 for existing runs."""
    op.add_column("runs", sa.Column("hosts", sa.Integer, nullable=False, server_default="1"))
