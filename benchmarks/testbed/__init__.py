"""Several hosts on one machine, for benchmarks and tests: Linux namespaces, rate-limited links and real Ray nodes."""

from benchmarks.testbed.namespace_hosts import Host, HostError, Hosts, Traffic, find_missing_requirement, format_address
from benchmarks.testbed.ray_cluster import RayCluster

__all__ = ["Host", "HostError", "Hosts", "RayCluster", "Traffic", "find_missing_requirement", "format_address"]
