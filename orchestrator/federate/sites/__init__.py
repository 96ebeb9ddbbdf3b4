"""The process of a real federated client, which does not trust its server. Start at `request_guard`."""
