"""A program that hosts a command's `TCPStore` on loopback. It runs in the command's Python, with its PyTorch.

It prints one line: `ready` once it has the port, or else why it does nothing. PyTorch is imported only if a rank
connects.
"""

import importlib
import re
import select
import signal
import socket
import sys
from importlib.metadata import version

OLDEST_TORCH = [2, 9]
"""The oldest that is known to use a store which it finds at its port."""


def serve(port: int) -> None:
    try:
        if [int(number) for number in re.findall(r"\d+", version("torch"))[:2]] < OLDEST_TORCH:
            raise ImportError("PyTorch is too old")
        listener = socket.create_server(("127.0.0.1", port), backlog=socket.SOMAXCONN)
    except (ImportError, OSError) as error:
        print(error, flush=True)
        return
    print("ready", flush=True)
    select.select([listener], [], [])
    dist = importlib.import_module("torch.distributed")
    _store = dist.TCPStore(
        "127.0.0.1", port, is_master=True, wait_for_workers=False, master_listen_fd=listener.detach()
    )
    while True:
        signal.pause()


if __name__ == "__main__":
    serve(int(sys.argv[1]))
