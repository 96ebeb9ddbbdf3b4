"""Sanitizing of metric and parameter names for MLflow."""

import posixpath
import re
from collections.abc import Iterable
from zlib import crc32

NAME_LENGTH = 250
SYSTEM = "system/"  # prefix of the metrics on MLflow's system metrics page
_REFUSED = re.compile(r"[^\w\-./ :]")


def sanitize_name(name: str) -> str:
    """Return the closest name that MLflow accepts: `acc@1` becomes `acc_1`.

    MLflow treats names as paths, and rejects `a//b`, `/a`, `../a` and names over 250 characters.
    """
    path = posixpath.normpath(_REFUSED.sub("_", name)[:NAME_LENGTH])
    return path.lstrip("./") or "_"


class MetricNames:
    """MLflow's names for the metrics of one run. Of two that would get the same, the later one gets a suffix."""

    def __init__(self, names: Iterable[str] = ()) -> None:
        self._keys: dict[str, str] = {}
        self._taken: set[str] = set()
        self.add(names)

    def add(self, names: Iterable[str]) -> None:
        """Assign names that come at once. Their order does not matter, and one that MLflow accepts has precedence."""
        for name in sorted(set(names) - self._keys.keys(), key=lambda name: (sanitize_name(name) != name, name)):
            self.assign(name)

    def assign(self, name: str) -> str:
        """Return a metric's name in MLflow, such as `age_50` for `age<50`."""
        if name not in self._keys:
            key = sanitize_name(name)
            if key in self._taken:
                suffix = f"-{crc32(name.encode(errors='surrogatepass')):08x}"
                key = key[: NAME_LENGTH - len(suffix)] + suffix
            self._keys[name] = key
            self._taken.add(key)
        return self._keys[name]
