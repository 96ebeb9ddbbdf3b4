"""Limits on the load that a federated site can put on the engine.

Upload quotas per work item protect its memory. New streams are rate limited, since each costs work and a log line.
"""

from __future__ import annotations

from collections.abc import Collection

from ripieno.cluster.shared_memory import is_valid_name

MIN_QUOTA_BYTES = 16 << 20
INPUT_MULTIPLE = 4
"""A site's outputs may total this multiple of the work item's inputs, or MIN_QUOTA_BYTES if that is more."""

MAX_OUTPUTS = 64
"""Maximum number of outputs of one work item."""
BURST = 200
REFILL_S = 5.0


class UploadQuota:
    """Uploads of each outstanding work item. `limited` is False for workers that the engine launched."""

    def __init__(self, limited: bool) -> None:
        self._limited = limited
        self._limit_bytes: dict[str, int] = {}  # by work id, as a string
        self._sent: dict[str, dict[str, int]] = {}  # size of each value, by work id

    def add(self, work_id: int, inputs_bytes: int) -> None:
        """Register an outstanding work item."""
        self._limit_bytes[str(work_id)] = max(MIN_QUOTA_BYTES, INPUT_MULTIPLE * inputs_bytes)
        self._sent.setdefault(str(work_id), {})

    def is_expected(self, name: str) -> bool:
        """Return whether a value named "<work id>.<output>" belongs to an outstanding work item."""
        return self._find_work_id(name) is not None

    def explain_rejection(self, name: str, size_bytes: int) -> str:
        """Count an upload and return "", or return why it is rejected. A repeated name counts once."""
        work = self._find_work_id(name)
        if work is None:
            return (
                "the upload was rejected because it is not an output that this worker was asked to compute; if this "
                "recurs, report it as an internal error"
            )
        sent = self._sent[work] | {name: size_bytes}
        if self._limited and sum(sent.values()) > self._limit_bytes[work]:
            limit_mb = self._limit_bytes[work] / 1e6
            return (
                f"the site's result for work item {work} exceeds the upload limit of {limit_mb:,.0f} MB; check that "
                "the site runs the same task code as the server"
            )
        if self._limited and len(sent) > MAX_OUTPUTS:
            return f"work item {work} has more than {MAX_OUTPUTS} outputs"
        self._sent[work] = sent
        return ""

    def list_sent(self) -> list[str]:
        """Return the values whose upload has started, for outstanding work items."""
        return [name for sent in self._sent.values() for name in sent]

    def settle(self, work_id: int, wanted: Collection[str]) -> list[str]:
        """Close a work item and return its uploaded values that are not in `wanted`."""
        self._limit_bytes.pop(str(work_id), None)
        return [name for name in self._sent.pop(str(work_id), {}) if name not in wanted]

    def _find_work_id(self, name: str) -> str | None:
        work, dot, output = name.partition(".")
        return work if dot and output and work in self._sent and is_valid_name(name) else None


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
