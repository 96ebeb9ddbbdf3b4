"""The network interface for NCCL, which on its own may pick one that other hosts cannot reach."""

from __future__ import annotations

import os

from ripieno.cluster.peer_host_connections import find_interface
from ripieno.cluster.worker_connections import SessionCredentials
from ripieno.cluster.worker_connections.addresses_and_credentials import Address

NCCL_INTERFACE = "NCCL_SOCKET_IFNAME"


def select_nccl_interface(endpoint: SessionCredentials) -> None:
    """Make NCCL use gloo's interface, by default the one that reaches the engine, unless the user has chosen one.

    NCCL reads the variable once, so a gang's ranks inherit it: they also connect to the ranks of other workers.
    """
    from ripieno.trainers.gradient_exchange.rendezvous import INTERFACE, find_own_address

    if NCCL_INTERFACE not in os.environ:
        engine = Address.from_text(endpoint.address or "127.0.0.1:0").host
        names = os.environ.get(INTERFACE) or find_interface(find_own_address(engine))
        os.environ[NCCL_INTERFACE] = f"={names}"  # "=" matches whole names, not prefixes
