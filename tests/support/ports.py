"""Free ports for test servers."""

import socket


def free_port() -> int:
    """Return a free port above the range that Ray gives to its workers."""
    while True:
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", 0))
            port: int = probe.getsockname()[1]
        if port > 20000:
            return port
