"""A command that leaks 50 MiB a second, until its node is full."""

import sys

from work import work

kept = []
for _ in range(50):
    kept.append(b"x" * (50 << 20))
    work(sys.argv[1], 1)
work(sys.argv[1], 60)
