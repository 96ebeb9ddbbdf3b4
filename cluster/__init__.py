"""Cluster infrastructure: worker sessions, launchers and value transport. Independent of training and the core."""

import os

os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
# gRPC is never used on both sides of a fork here. With fork support on, it logs warnings whenever a library forks (as
# Ray does) while streams are open. gRPC reads the variable once, on import.
