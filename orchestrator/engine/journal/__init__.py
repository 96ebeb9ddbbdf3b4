"""The append-only event log of a run, and the snapshots used to resume it."""
