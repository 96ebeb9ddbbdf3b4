"""Whether a run was submitted by a user who is not an operator."""

import sqlalchemy as sa
from alembic import op

revision = "0010"
down_revision = "0009"

OPERATOR = 3


def upgrade() -> None:
    """Add the column. It is set for the runs of users below the operator's role, also of revoked ones."""
    op.add_column("runs", sa.Column("needs_confinement", sa.Boolean, nullable=False, server_default=sa.false()))
    runs = sa.table("runs", sa.column("user"), sa.column("needs_confinement"))
    users = sa.table("users", sa.column("user"), sa.column("role"))
    audit = sa.table("audit", sa.column("asked"), sa.column("about"))
    is_user = runs.c.user.in_(sa.select(users.c.user).where(users.c.role < OPERATOR))
    is_revoked = runs.c.user.in_(sa.select(audit.c.about).where(audit.c.asked.in_(["revoke access", "admit"])))
    is_listed = runs.c.user.in_(sa.select(users.c.user))
    op.execute(runs.update().where(is_user | (is_revoked & ~is_listed)).values(needs_confinement=sa.true()))
