"""Rate limit on a site's new streams, each of which costs the engine work and a log line."""

from __future__ import annotations

BURST = 200
REFILL_S = 5.0


class StreamRateLimit:
    """A token bucket per site: a burst of BURST streams, then one every REFILL_S."""

    def __init__(self) -> None:
        self._refilled_s: dict[str, float] = {}  # by site: when its bucket is full again

    def begin(self, site: str, now_s: float) -> float:
        """Count a new stream and return the seconds that it must wait."""
        refilled_s = max(self._refilled_s.get(site, now_s), now_s) + REFILL_S
        self._refilled_s[site] = refilled_s
        return max(0.0, refilled_s - now_s - BURST * REFILL_S)

    def give_up(self, site: str) -> None:
        """Refund a stream that closed while waiting."""
        self._refilled_s[site] -= REFILL_S
