"""Rendezvous of a process group through the engine, and a check that its members can reach each other."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from threading import Condition
from zlib import compress, crc32, decompress

import msgspec
import psutil
import torch
from torch.distributed import Store

from ripieno.trainers.determinism import machine
from ripieno.trainers.errors import ExchangeAborted

INTERFACE = "GLOO_SOCKET_IFNAME"

CONNECT_S = 3.0
"""A peer that accepts no TCP connection within this time is unreachable."""


class Mailbox:
    """The keys that members have set, by generation. Opening a generation ends all waits of earlier ones."""

    def __init__(self) -> None:
        self._values: dict[tuple[int, str], bytes] = {}
        self._oldest = 0
        self._changed = Condition()

    def deliver(self, key: str, value: bytes) -> None:
        """Store a value. `key` is "<generation>/<name>"."""
        generation, _, name = key.partition("/")
        with self._changed:
            self._values[int(generation), name] = value
            self._changed.notify_all()

    def discard_before(self, generation: int) -> None:
        with self._changed:
            self._oldest = max(self._oldest, generation)
            self._values = {key: value for key, value in self._values.items() if key[0] >= self._oldest}
            self._changed.notify_all()

    def has(self, generation: int, name: str) -> bool:
        return (generation, name) in self._values

    def get(self, generation: int, name: str) -> bytes:
        """Wait for a value. Raises ExchangeAborted when its generation is discarded."""
        with self._changed:
            self._changed.wait_for(lambda: self.has(generation, name) or generation < self._oldest)
            if not self.has(generation, name):
                raise ExchangeAborted(
                    "the workers' rendezvous for forming a process group was aborted; "
                    "Ripieno retries a few times before giving up"
                )
            return self._values[generation, name]


class RelayedStore(Store):
    """A store without a server: each key is sent to all members. Unlike TCPStore it opens no port.

    Args:
        mailbox: Where this member's keys arrive.
        generation: Of the group.
        broadcast: Sends a key and its value to the mailboxes of all members, this one included.
    """

    def __init__(self, mailbox: Mailbox, generation: int, broadcast: Callable[[str, bytes], None]) -> None:
        super().__init__()
        self._mailbox, self._generation, self._broadcast = mailbox, generation, broadcast

    def set(self, key: str, value: str | bytes) -> None:
        self._broadcast(f"{self._generation}/{key}", value.encode() if isinstance(value, str) else bytes(value))

    def get(self, key: str) -> bytes:
        return self._mailbox.get(self._generation, key)

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        for key in keys:
            self.get(key)

    def check(self, keys: Sequence[str]) -> bool:
        return all(self._mailbox.has(self._generation, key) for key in keys)


class GatheredStore(RelayedStore):
    """A store in which all members set equally many keys, as with gloo. That takes 2n messages per key, not n².

    The first member collects one key of each and broadcasts the table. `set` returns once the table is there.

    Args:
        send_to_first: Sends a key and its value to the mailbox of rank 0.
    """

    def __init__(
        self,
        mailbox: Mailbox,
        generation: int,
        broadcast: Callable[[str, bytes], None],
        send_to_first: Callable[[str, bytes], None],
        rank: int,
        size: int,
    ) -> None:
        super().__init__(mailbox, generation, broadcast)
        self._send_to_first, self._rank, self._size, self._tables = send_to_first, rank, size, 0

    def set(self, key: str, value: str | bytes) -> None:
        self._tables += 1
        table, data = f"table/{self._tables}", value.encode() if isinstance(value, str) else bytes(value)
        self._send_to_first(f"{self._generation}/{table}/{self._rank}", msgspec.msgpack.encode((key, data)))
        if self._rank == 0:
            rows = [msgspec.Raw(self.get(f"{table}/{rank}")) for rank in range(self._size)]
            packed = compress(msgspec.msgpack.encode(rows))
            super().set(table, packed)
        for name, data in msgspec.msgpack.decode(decompress(self.get(table))):
            self._mailbox.deliver(f"{self._generation}/{name}", data)


def open_stores(
    mailbox: Mailbox,
    generation: int,
    relay: Callable[[Sequence[str], str, bytes], None],
    members: Sequence[str],
    rank: int,
) -> tuple[GatheredStore, RelayedStore]:
    """Return one member's stores for a new process group: that of gloo, and that of NCCL.

    Args:
        relay: Sends a key and its value to the mailboxes of the named members.
        members: In order of rank.
    """
    to_all = partial(relay, members)
    to_first = partial(relay, members[:1])
    gathered = GatheredStore(mailbox, generation, to_all, to_first, rank, len(members))
    return gathered, RelayedStore(mailbox, generation, to_all)


def describe_machine(device: torch.device) -> dict[str, float]:
    """Return hashes of what the bits of an optimizer step depend on, as metrics "machine.<what>"."""
    local = machine(device)
    vectorized = local["cpu_capability"].startswith("AVX")  # AVX2 and AVX-512 step alike, scalar kernels do not
    processor = f"{local['architecture']} {vectorized}" if device.type == "cpu" else local["device"]
    described = {"processor type": processor, "torch version": local["torch"]}
    return {f"machine.{name}": float(crc32(text.encode())) for name, text in described.items()}


def find_own_address(remote_host: str) -> str:
    """Return the IP address at which peers reach this process: that of GLOO_SOCKET_IFNAME, else of its route to a host.

    Raises:
        ExchangeAborted: The variable names no interface with an address.
    """
    if name := os.environ.get(INTERFACE, "").partition(",")[0]:
        interfaces = psutil.net_if_addrs()
        families = (socket.AF_INET, socket.AF_INET6)
        for address in (nic.address for family in families for nic in interfaces.get(name, ()) if nic.family == family):
            return address
        raise ExchangeAborted(
            f"{INTERFACE} is {name!r}, but this host's interfaces are {', '.join(sorted(interfaces))}"
        )
    (family, kind, _, _, target), *_ = socket.getaddrinfo(remote_host, 1, type=socket.SOCK_DGRAM)
    with socket.socket(family, kind) as probe:
        probe.connect(target)  # sends nothing
        return str(probe.getsockname()[0])


def listen(address: str) -> socket.socket:
    """Return a TCP socket that listens on a free port of this address only."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    return socket.create_server((address, 0), family=family, backlog=socket.SOMAXCONN)


def find_unreachable(store: RelayedStore, rank: int, size: int, address: str) -> list[tuple[int, int]]:
    """Try a TCP connection from every member to every other. All members call this and get the same answer.

    Gloo and NCCL would only time out, without saying who is cut off.

    Returns:
        (from rank, to rank) of each connection that failed.
    Raises:
        ExchangeAborted: The rendezvous was given up.
    """
    with listen(address) as listener, ThreadPoolExecutor(32) as pool:
        store.set(f"port/{rank}", f"{address} {listener.getsockname()[1]}")
        peers = [store.get(f"port/{peer}").decode() for peer in range(size)]
        failed = [peer for peer, accepted in enumerate(pool.map(_accepts, peers)) if not accepted]
        store.set(f"unreachable/{rank}", " ".join(map(str, failed)))
        return [(peer, int(other)) for peer in range(size) for other in store.get(f"unreachable/{peer}").split()]


def _accepts(listener: str) -> bool:
    address, port = listener.split()
    try:
        socket.create_connection((address, int(port)), CONNECT_S).close()
    except OSError:
        return False
    return True
