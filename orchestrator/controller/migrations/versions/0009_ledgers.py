"""The losses and measurements of each run."""

import sqlalchemy as sa
from alembic import op

revision = "0009"
down_revision = "0008"


def upgrade() -> None:
    """Add the column."""
    op.add_column("runs", sa.Column("ledger", sa.Text, nullable=False, server_default="{}"))
