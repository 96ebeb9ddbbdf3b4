"""Imported by every Python process on a testbed host, through PYTHONPATH: give Ray the host's address.

Even with --node-ip-address, Ray's processes look up the route to a public DNS server to find their own address.
"""

import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType

PATCHED = "ray._common.network_utils"


class _Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        address = os.environ["TESTBED_ADDRESS"]
        vars(module)["node_ip_address_from_perspective"] = lambda *_, **__: address


class _Finder:
    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name == PATCHED else None
        if spec is not None and spec.origin is not None:
            spec.loader = _Loader(name, spec.origin)
        return spec


sys.meta_path.insert(0, _Finder())
