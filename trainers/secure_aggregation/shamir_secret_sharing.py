"""Shamir's secret sharing. This implementation has not been audited and is not constant-time.

Source: Shamir 1979, How to share a secret, doi:10.1145/359168.359176.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from secrets import randbelow

PRIME = 2**521 - 1
"""Order of the finite field."""

SHARE_BYTES = 66
"""Size of one share."""


def split_secret(secret: bytes, points: Sequence[int], threshold: int) -> Sequence[bytes]:
    """Split a secret of up to 64 bytes into one share per point. Any `threshold` >= 1 shares recover it.

    Points must be distinct and positive.
    """
    coefficients = [int.from_bytes(secret), *(randbelow(PRIME) for _ in range(threshold - 1))]
    return [_evaluate_polynomial(coefficients, point).to_bytes(SHARE_BYTES) for point in points]


def combine_shares(shares: Mapping[int, bytes], size: int) -> bytes:
    """Recover a secret of `size` bytes from at least its threshold of shares, keyed by point.

    Too few or mismatched shares give wrong bytes or raise OverflowError.
    """
    total = 0
    for point, share in shares.items():
        above = below = 1
        for other in shares:
            if other != point:
                above, below = above * other % PRIME, below * (other - point) % PRIME
        total += int.from_bytes(share) * above * pow(below, -1, PRIME)
    return (total % PRIME).to_bytes(size)


def _evaluate_polynomial(coefficients: Sequence[int], point: int) -> int:
    """Evaluate a polynomial whose coefficients start with the constant term."""
    value = 0
    for number in reversed(coefficients):
        value = (value * point + number) % PRIME
    return value
