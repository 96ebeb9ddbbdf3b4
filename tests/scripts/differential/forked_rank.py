"""A program for `ripieno run --` that forks a rank from a fork server, and ends as that rank does."""

import signal
import sys

from ripieno.cluster.forkserver import ChildEnded, ForkServer

if __name__ == "__main__":
    server, entry, argument = sys.argv[1:]
    try:
        ForkServer(server).fork(entry, argument, path=sys.path).wait()
    except ChildEnded as ended:
        if ended.status == -signal.SIGKILL:
            signal.raise_signal(signal.SIGKILL)
        sys.exit(1)
