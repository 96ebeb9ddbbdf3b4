"""Searches whose trials are federated simulations."""
