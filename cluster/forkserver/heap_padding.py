"""Padding of the fork server's heaps, which keeps their pages shared with its children.

Imports leave small free blocks all over the heaps. A child would put its new objects there, and copy a page for each.
"""

from __future__ import annotations

import ctypes
import gc
import sys

from ripieno.cluster.child_process_entry_points import pack_module_names

OBJECT_SIZES = range(16, 513, 16)  # the size classes of Python's allocator
BYTES_PER_SIZE = 512 << 10
MALLOC_SIZES = (4096, 1024, 256, 64, 24)
BYTES_PER_MALLOC_SIZE = 1 << 20


def fill_free_blocks() -> None:
    """Allocate the free blocks and never release them. Cost: 0.1 s and at most 22 MB, once."""
    gc.freeze()  # a later collection would free more blocks
    gc.collect()  # empties the free lists
    # Evicting an entry of the type cache writes to the page of its name.
    getattr(sys, "_clear_internal_caches", list)()
    for size in OBJECT_SIZES:
        for _ in range(BYTES_PER_SIZE // size):
            ctypes.pythonapi.PyObject_Malloc(ctypes.c_size_t(size))
    pack_module_names()
    for size in MALLOC_SIZES:
        for _ in range(BYTES_PER_MALLOC_SIZE // size):
            ctypes.pythonapi.PyMem_RawMalloc(ctypes.c_size_t(size))
