"""The secure aggregation protocol: a site's role, and the server's unmasking of the sum.

Each site, in order:

1. Publishes its public keys.
2. Encrypts shares of its two secrets for every other site.
3. Adds a self mask to its update, and pairwise masks that cancel in the sum.
4. Reveals its share of the self mask of each surviving site, and of the masking key of each dropped site.

A site never reveals both shares for the same site, so the server learns only the sum.

Source: Bonawitz et al. 2017, Practical Secure Aggregation, doi:10.1145/3133956.3133982, figure 4, for an
    honest-but-curious server. Every pair of sites has a mask; Bell et al. 2020 avoid that for thousands of sites.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from hashlib import blake2b
from secrets import token_bytes

import torch
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.ciphers.algorithms import ChaCha20
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from torch import Tensor

from ripieno.trainers.errors import SecureSumRefused
from ripieno.trainers.secure_aggregation.shamir_secret_sharing import SHARE_BYTES, combine_shares, split_secret

ENCRYPTED_SHARES_BYTES = 2 * SHARE_BYTES + 16
"""Size in bytes of the two encrypted shares for one site."""

NONCE = bytes(12)
"""A constant nonce, safe because each key encrypts one message."""

SECRET_BYTES = 32
"""Size of a key or seed, in bytes."""

CHUNK = 1 << 20  # elements per chunk


class Party:
    """The state of site `name` in one secure sum. Each sum needs a new instance, with new secrets.

    Holds: a repeated request, as from a restarted server, gets the same reply. A request that would reuse masks for
    other values, or a key for other secrets, is refused, because the difference would leak the site's update.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self._sealing, self._masking, self._own = X25519PrivateKey.generate(), X25519PrivateKey.generate(), b""
        self._keys: Mapping[str, bytes] = {}
        self._shares: dict[str, bytes] = {}  # per site, its two shares concatenated
        self._threshold = 0
        self._sealed: Mapping[str, bytes] = {}
        self._masked: tuple[bytes, Mapping[str, bytes]] | None = None  # digest of the values, and the shares received
        self._opened: tuple[frozenset[str], frozenset[str]] | None = None

    @property
    def known_sites(self) -> frozenset[str]:
        """The sites whose shares this site holds, including itself."""
        return frozenset(self._shares)

    @property
    def keys(self) -> bytes:
        """The public keys for encryption and for masking, concatenated."""
        return b"".join(key.public_key().public_bytes_raw() for key in (self._sealing, self._masking))

    def share_secrets(self, keys: Mapping[str, bytes], threshold: int) -> Mapping[str, bytes]:
        """Split this site's secrets and return the encrypted shares for each other site.

        Args:
            keys: Public keys of all participating sites.
            threshold: Number of sites that must remain at the end.
        Raises:
            SecureSumRefused: The threshold is not a majority, or an earlier request had other participants.
        """
        if self.name not in keys or keys[self.name] != self.keys or not len(keys) < 2 * threshold <= 2 * len(keys):
            raise SecureSumRefused(
                self.name,
                f"the server's request lacks this site's public keys, or its minimum number of sites ({threshold}) is "
                f"not a majority of the {len(keys)} sites. Check with the server's operator",
            )
        if self._sealed:
            if (self._keys, self._threshold) != (keys, threshold):
                raise SecureSumRefused(
                    self.name,
                    "the server changed the list or the minimum number of sites after this site shared its keys. "
                    "Continuing could reveal the site's update; check with the server's operator",
                )
            return self._sealed
        self._keys, self._threshold, self._own = keys, threshold, token_bytes(SECRET_BYTES)
        points = range(1, len(keys) + 1)
        secrets = (self._masking.private_bytes_raw(), self._own)
        parts = zip(keys, *(split_secret(secret, points, threshold) for secret in secrets), strict=True)
        whole = {site: key + own for site, key, own in parts}
        self._shares[self.name] = whole.pop(self.name)
        self._sealed = {
            site: self._make_cipher(site, self.name, site).encrypt(NONCE, plaintext, None)
            for site, plaintext in whole.items()
        }
        return self._sealed

    def mask(self, values: Tensor, sealed: Mapping[str, bytes]) -> Tensor:
        """Mask int64 [D] `values` in place and return them. `sealed` has the other sites' shares for this site.

        Raises:
            SecureSumRefused: Shares are missing or fail authentication, or the masks were used for other values.
        """
        if len(sealed) + 1 < self._threshold:
            raise SecureSumRefused(
                self.name,
                f"only {len(sealed) + 1} sites are participating, but secure aggregation needs at least "
                f"{self._threshold}",
            )
        fingerprint = blake2b(values.numpy().data).digest(), sealed
        if self._masked not in (None, fingerprint):
            raise SecureSumRefused(
                self.name,
                "this site's random masks were already used for a different update or set of sites, and reusing them "
                "could reveal the update. Check with the server's operator",
            )
        for site, ciphertext in sealed.items():
            try:
                self._shares[site] = self._make_cipher(site, site, self.name).decrypt(NONCE, ciphertext, None)
            except InvalidTag:
                raise SecureSumRefused(self.name, f"the encrypted shares from {site} failed authentication") from None
        self._masked = fingerprint
        add_mask(values, self._own, 1)
        for site in sealed:
            add_mask(
                values,
                derive_shared_secret(self._masking, self._keys[site][SECRET_BYTES:], "mask"),
                _get_mask_sign(self.name, site),
            )
        return values

    def reveal_shares(self, present: frozenset[str], dropped: frozenset[str]) -> Mapping[str, bytes]:
        """Reveal one share per site: of the self mask for sites in `present`, and of the key for those in `dropped`.

        Raises:
            SecureSumRefused: The shares would expose an update, or other shares of this sum were already revealed.
        """
        if present & dropped or len(present) < self._threshold or not (present | dropped) <= self._shares.keys():
            raise SecureSumRefused(
                self.name,
                f"the server asked to reveal the sum of {len(present)} updates, but that needs at least "
                f"{self._threshold}, all from sites that shared their keys and did not drop out. Check with the "
                "server's operator",
            )
        if self._opened not in (None, (present, dropped)):
            raise SecureSumRefused(
                self.name,
                "the sum of the updates was already revealed for a different set of sites, and a second sum could "
                "expose one site's update. Check with the server's operator",
            )
        self._opened = present, dropped
        return {
            site: self._shares[site][SHARE_BYTES:] if site in present else self._shares[site][:SHARE_BYTES]
            for site in present | dropped
        }

    def _make_cipher(self, other: str, sender: str, recipient: str) -> ChaCha20Poly1305:
        return ChaCha20Poly1305(
            derive_shared_secret(self._sealing, self._keys[other][:SECRET_BYTES], f"shares of {sender} for {recipient}")
        )


def unmask_sum(
    masked: Mapping[str, Tensor],
    keys: Mapping[str, bytes],
    dropped: Sequence[str],
    opened: Mapping[str, Mapping[str, bytes]],
) -> Tensor:
    """Unmask and return the sum, as int64 [D] modulo 2^64.

    Args:
        masked: Masked values of the surviving sites.
        keys: Public keys of all participants, in the order that every site saw.
        dropped: Sites that distributed their shares and then dropped out.
        opened: The shares that each site revealed.
    """
    points = {site: point for point, site in enumerate(keys, 1)}
    total = next(iter(masked.values())).new_zeros(len(next(iter(masked.values()))))
    for site, values in masked.items():
        total += values
        add_mask(total, _recover_secret(site, points, opened), -1)
    for site in dropped:
        key = X25519PrivateKey.from_private_bytes(_recover_secret(site, points, opened))
        for other in masked:
            add_mask(total, derive_shared_secret(key, keys[other][SECRET_BYTES:], "mask"), -_get_mask_sign(other, site))
    return total


def _recover_secret(site: str, points: Mapping[str, int], opened: Mapping[str, Mapping[str, bytes]]) -> bytes:
    return combine_shares({points[holder]: shares[site] for holder, shares in opened.items()}, SECRET_BYTES)


def _get_mask_sign(site: str, other: str) -> int:
    """Return the sign of a site's pairwise mask with another site, which uses the opposite sign."""
    return 1 if site < other else -1


def derive_shared_secret(own: X25519PrivateKey, other: bytes, purpose: str) -> bytes:
    """Derive a shared secret for `purpose` from a private key and another site's public key."""
    common = own.exchange(X25519PublicKey.from_public_bytes(other))
    return HKDF(SHA256(), SECRET_BYTES, salt=None, info=f"ripieno {purpose}".encode()).derive(common)


def add_mask(values: Tensor, seed: bytes, sign: int) -> None:
    """Add `sign` (1 or -1) times the seed's mask to int64 [D] `values` in place, modulo 2^64.

    Use each seed for one mask only. Cost: 10 ms per million elements.
    """
    stream = Cipher(ChaCha20(seed, bytes(16)), mode=None).encryptor()
    for part in values.split(CHUNK):
        mask = torch.frombuffer(bytearray(stream.update(bytes(8 * len(part)))), dtype=torch.int64)
        part.add_(mask, alpha=sign)
