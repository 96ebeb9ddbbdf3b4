"""`python -m ripieno.cluster.ray_daemon KEPT USED`: a daemon that runs a local Ray instance while it is in use. See
`use_shared_ray`.

KEPT is the descriptor of the address file, which stays locked until exit. USED is the file that users lock. The daemon
has its own session, so signals sent to its parent's group do not reach it.
"""

from __future__ import annotations

import fcntl
import os
import signal
import sys
import time
from pathlib import Path

from ripieno._shared.paused_gc import pause_gc

POLL_S = 1.0
GRACE_S = 10.0
"""Idle time before shutdown. A process started just before the last user died may not have connected yet."""

LOGICAL_CPUS = 10_000
"""Logical CPUs of the instance: effectively unlimited, since its users do their own accounting."""


def main() -> None:
    if os.fork():
        os._exit(0)
    os.setsid()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())  # so that Ray is stopped and its folder removed
    with pause_gc():
        import ray  # starts threads, so it must be imported after the fork

        from ripieno.cluster.launchers import connect_to_ray
        from ripieno.cluster.launchers.node_liveness import get_current_node, is_node_reachable
        from ripieno.cluster.launchers.ray_queries import has_other_drivers

    kept, used = int(sys.argv[1]), Path(sys.argv[2])
    os.set_inheritable(kept, False)
    with used.open("ab") as lock, connect_to_ray(None, cpus=LOGICAL_CPUS):
        os.write(kept, ray.get_runtime_context().gcs_address.encode())
        node, last_used_s = get_current_node(), time.monotonic()
        while time.monotonic() - last_used_s < GRACE_S:
            time.sleep(POLL_S)
            if not is_node_reachable(node):
                os._exit(1)  # the remaining Ray processes exit too, and the next user starts a new instance
            if has_other_drivers() or not _is_unlocked(lock.fileno()):
                last_used_s = time.monotonic()
        fcntl.flock(lock, fcntl.LOCK_EX)  # new users now wait until shutdown is complete
        os.ftruncate(kept, 0)


def _is_unlocked(lock: int) -> bool:
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    fcntl.flock(lock, fcntl.LOCK_UN)
    return True


if __name__ == "__main__":
    main()
