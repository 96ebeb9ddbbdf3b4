"""Secure aggregation: the server learns the sum of the sites' updates but no individual update."""

from ripieno.trainers.secure_aggregation.masking_protocol import Party, unmask_sum
from ripieno.trainers.secure_aggregation.shamir_secret_sharing import combine_shares, split_secret

__all__ = ["Party", "combine_shares", "split_secret", "unmask_sum"]
