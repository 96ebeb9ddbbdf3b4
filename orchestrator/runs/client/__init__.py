"""The controller's client, used by the CLI, user programs and engines."""
