"""Patches that remove fixed costs which a test process would otherwise pay for each of its hundreds of short runs.

They last for the whole session, so that they also cover module-scoped fixtures. Child processes are not patched.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial, wraps
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

ROOT = Path(__file__).resolve().parents[2]

_images: dict[str, bytes] = {}
_reuse_images = True


def patch_imported_modules() -> None:
    """Apply, once, the patches for the modules that have been imported so far."""
    if "ripieno.orchestrator.runs.lifecycle.engine_event_loop" in sys.modules:
        _skip_engine_gc()
    if "ripieno.orchestrator.runs.lifecycle.run_lifecycle" in sys.modules and "torch" in sys.modules:
        _draw_each_plot_once()
        _skip_imported_test_files()
    if "typer" in sys.modules:
        _build_cli_once()


@contextmanager
def draw_every_plot() -> Iterator[None]:
    """Suspend the reuse of images, for tests that check plots."""
    global _reuse_images
    _reuse_images = False
    try:
        yield
    finally:
        _reuse_images = True


@pytest.fixture(autouse=True, scope="module")
def every_plot_drawn() -> Iterator[None]:
    """For the `conftest.py` of a folder whose tests check plots."""
    with draw_every_plot():
        yield


@cache
def _skip_engine_gc() -> None:
    """Skip the full garbage collection at the start of a run, which would take a third of a short run."""
    from ripieno.orchestrator.runs.lifecycle import engine_event_loop

    idle = dict.fromkeys(["collect", "freeze", "unfreeze"], lambda: None)
    engine_event_loop.gc = SimpleNamespace(**vars(gc) | idle)


@cache
def _skip_imported_test_files() -> None:
    """For a task in this repository, hash only its own module, not the hundreds of imported test modules."""
    from ripieno.trainers.tasks import source_code_hashes

    iter_files = source_code_hashes._iter_imported_files
    source_code_hashes._iter_imported_files = lambda root: () if root == ROOT else iter_files(root)


@cache
def _build_cli_once() -> None:
    """Typer builds the parsers of all commands for each call, which takes longer than most commands."""
    import typer.main
    import typer.testing

    typer.main.get_command = typer.testing._get_command = cache(typer.main.get_command)


@cache
def _draw_each_plot_once() -> None:
    """Reuse the first image of each file name, since plotting dominates a short run."""
    from ripieno.orchestrator.federate.results.tables import draw_histogram
    from ripieno.orchestrator.runtime.result_files.png_charts import draw_charts

    def draw_charts_once(charts: Any, file: Path) -> None:
        if charts := list(charts):  # without charts, there is no file
            _draw_once(draw_charts, charts, file)

    for original, replacement in (
        (draw_charts, draw_charts_once),
        (draw_histogram, partial(_draw_once, draw_histogram)),
    ):
        for name, module in list(sys.modules.items()):
            if name.startswith("ripieno.") and vars(module).get(original.__name__) is original:
                setattr(module, original.__name__, wraps(original)(replacement))


def _draw_once(draw: Callable[..., None], *arguments: Any, **options: Any) -> None:
    """Call `draw`, whose last argument is the output file, unless that file name was drawn before."""
    file: Path = arguments[-1]
    if _reuse_images and file.name in _images:
        file.write_bytes(_images[file.name])
    else:
        draw(*arguments, **options)
        _images.setdefault(file.name, file.read_bytes())
