"""The `federate` verb: federated learning."""
