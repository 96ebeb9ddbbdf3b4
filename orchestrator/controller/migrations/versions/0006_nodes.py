"""The table of nodes, and each run's place on them."""

import sqlalchemy as sa
from alembic import op

revision = "0006"
down_revision = "0005"


def upgrade() -> None:
    """Add the table and the column. A run in progress gets its placement in the next scheduling pass."""
    op.add_column("runs", sa.Column("placement", sa.Text, nullable=False, server_default="{}"))
    op.create_table(
        "nodes",
        sa.Column("name", sa.String, primary_key=True),
        sa.Column("record", sa.Text, nullable=False),
        sa.Column("operator_order", sa.Text),
    )
