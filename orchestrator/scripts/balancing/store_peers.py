"""The ranks of a loop without backup workers, as its automatic checkpoints see them."""

from __future__ import annotations

from typing import Any

from ripieno._shared.ballots import Wish
from ripieno.orchestrator.scripts.balancing.rank_exchange import StoreExchange
from ripieno.orchestrator.scripts.checkpoint_interfaces import Peers
from ripieno.orchestrator.scripts.checkpointing.autosave import Autosave
from ripieno.orchestrator.scripts.replica.loop_replica import LoopReplica
from ripieno.orchestrator.scripts.replica.replica_checkpoints import ReplicaPeers


class StorePeers(Peers):
    """They meet once more before each step, since a step's own meeting comes after the script's first lines in it."""

    def __init__(self, exchange: StoreExchange) -> None:
        self._exchange = exchange

    def gather(self, message: Any) -> dict[int, Any]:
        return dict(enumerate(self._exchange.gather(message)))

    def agree(self, wish: Wish) -> Wish:
        return Wish(self._exchange.reduce(int(wish), max))


def connect_peers(autosave: Autosave, replica: LoopReplica | None) -> Peers:
    """Return the ranks of a framework's own loop."""
    return StorePeers(StoreExchange()) if replica is None else ReplicaPeers(replica, autosave)
