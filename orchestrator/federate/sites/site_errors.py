"""The reasons for which a site leaves a run or refuses a request."""

from __future__ import annotations

from ripieno.orchestrator.errors import BadInput, RipienoError


class Refusal(RipienoError):
    """The site does not do what the server asks.

    Attributes:
        reason: Sent to the server, so it names settings but holds none of the site's values or paths.
        detail: For the site's owner only.
    """

    def __init__(self, reason: str, detail: str = "") -> None:
        super().__init__(reason, detail)
        self.reason = reason
        self.detail = detail

    def __str__(self) -> str:
        return f"{self.reason}. {self.detail}" if self.detail else self.reason


class CannotJoin(BadInput):
    """The site's configuration is invalid. The message has one problem and its fix per line."""


class SiteRejected(RipienoError):
    """The server rejected this site, or replaced it with another process of the same name."""

    def __init__(self, site: str, address: str, reason: str) -> None:
        super().__init__(site, address, reason)
        self.site = site
        self.address = address
        self.reason = reason

    def __str__(self) -> str:
        return f"site {self.site} was rejected by {self.address}: {self.reason}"


class ServerUnreachable(RipienoError):
    """No server accepted this site before the timeout. `last` is the last connection error."""

    def __init__(self, address: str, patience_s: float, last: str) -> None:
        super().__init__(address, patience_s, last)
        self.address = address
        self.patience_s = patience_s
        self.last = last

    def __str__(self) -> str:
        return (
            f"no server at {self.address} accepted this site within {self.patience_s:g} s: {self.last}. Check that the "
            "run was started with --serve and this address. A server that rejects the certificate closes the "
            "connection; run `ripieno site status` on the server for the reason."
        )
