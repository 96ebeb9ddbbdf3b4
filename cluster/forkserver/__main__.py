"""`python -m ripieno.cluster.forkserver LISTENER FOLDER MODULE…`: import the modules, then fork on request.

LISTENER is the descriptor of the listening socket. FOLDER is removed on exit.
"""

import sys

from ripieno.cluster.forkserver.daemonization import run_daemon

if __name__ == "__main__":
    run_daemon(int(sys.argv[1]), sys.argv[2], sys.argv[3:])
