"""The CPU time of `read_table` and of pyarrow alone, on CSV files of several kinds."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import pandas as pd
from pyarrow.csv import ConvertOptions, ParseOptions, ReadOptions, read_csv

from benchmarks.harness import Report
from ripieno.data import read_table

ROWS, TRIALS = 5_000, 5
WORDS = np.array(["the", "film", "was", "not", "good,", "a", "story", "of", "two", "people", "café", "and", "really"])


def _draw_numbers(random: np.random.Generator, rows: int = ROWS, columns: int = 30) -> pd.DataFrame:
    return pd.DataFrame(random.normal(size=(rows, columns)).round(5)).add_prefix("x")


def _draw_texts(random: np.random.Generator) -> pd.DataFrame:
    words = np.array([*WORDS] * 8 + ['"great"', "end.\nThen"])
    texts = [" ".join(random.choice(words, size)) for size in random.integers(5, 100, ROWS)]
    return pd.DataFrame({"text": texts, "label": random.integers(0, 2, ROWS)})


def _draw_dates(random: np.random.Generator) -> pd.DataFrame:
    times = pd.to_datetime(random.integers(10**9, 2 * 10**9, ROWS), unit="s")
    return _draw_numbers(random, columns=2).assign(time=times, day=times.date, count=random.integers(0, 999, ROWS))


def _write_amounts(random: np.random.Generator) -> str:
    return str((_draw_numbers(random) * 10_000).to_csv(index=False, sep="\t", float_format="{:,.2f}".format))


def _write_ragged(random: np.random.Generator) -> str:
    lines = _draw_numbers(random).to_csv(index=False).splitlines()
    return "".join(f"{line}{',' * (number % 3)}\n" for number, line in enumerate(lines))


def _format(draw: Callable[[np.random.Generator], pd.DataFrame], **options: Any) -> Callable[[Any], str]:
    return lambda random: draw(random).to_csv(index=False, **options)


FILES: dict[str, tuple[Callable[[np.random.Generator], str], dict[str, Any]]] = {  # the text, and what pyarrow is told
    "numbers": (_format(_draw_numbers), {}),
    "integers": (_format(lambda random: pd.DataFrame(random.integers(0, 256, (ROWS, 30))).add_prefix("x")), {}),
    "decimal commas": (_format(_draw_numbers, sep=";", decimal=","), {"delimiter": ";", "decimal_point": ","}),
    "missing values": (_format(lambda random: _draw_numbers(random).where(lambda x: x < 1.28), na_rep="NA"), {}),
    "dates and numbers": (_format(_draw_dates), {}),
    "categories": (_format(lambda random: pd.DataFrame(random.choice(WORDS[:4], (ROWS, 20))).add_prefix("x")), {}),
    "text with quotes and line breaks": (_format(_draw_texts), {"newlines_in_values": True}),
    "2,000 columns": (_format(partial(_draw_numbers, rows=100, columns=2_000)), {}),
    "every cell in quotes": (_format(_draw_numbers, quoting=1), {}),
    "thousands separators": (_write_amounts, {"delimiter": "\t"}),
    "rows that end in 0 to 2 empty cells": (_write_ragged, {}),
}


def _measure_file(kind: str, size_mb: float, folder: Path) -> dict[str, object]:
    write, told = FILES[kind]
    header, rows = write(np.random.default_rng(0)).encode().split(b"\n", 1)
    if (repeats := round(size_mb * 1e6 / len(rows))) == 0:
        rows, repeats = rows[: rows.index(b"\n", int(size_mb * 1e6)) + 1], 1
    file = plain = folder / "a.csv"
    file.write_bytes(header + b"\n" + rows * repeats)
    if write is _write_ragged:  # pyarrow rejects these rows
        plain = folder / "plain.csv"
        plain.write_bytes(header + b"\n" + b"".join(row.rstrip(b",") + b"\n" for row in rows.splitlines()) * repeats)
    parse = ParseOptions(delimiter=told.get("delimiter", ","), newlines_in_values=told.get("newlines_in_values", False))
    convert = ConvertOptions(decimal_point=told.get("decimal_point", "."))
    readers = partial(read_table, file), partial(read_csv, plain, ReadOptions(use_threads=False), parse, convert)
    seconds: tuple[list[float], list[float]] = [], []
    while len(seconds[0]) < TRIALS and sum(seconds[0]) < 5:
        shapes = set()
        for read, times in zip(readers, seconds, strict=True):
            started = time.process_time()
            shapes.add(read().shape)
            times.append(time.process_time() - started)
        assert len(shapes) == 1, f"{kind}: the tables have the shapes {shapes}"
    ours, theirs = map(median, seconds)
    return {"file": kind, "MB": size_mb, "read_table, s": ours, "pyarrow, s": theirs, "ratio": ours / theirs}


def measure(*, quick: bool) -> Report:
    """Read each file with both readers in turn."""
    cases = [*((kind, 20 if quick else 100) for kind in FILES), ("numbers", 1), ("numbers", 0.01)]
    with TemporaryDirectory() as folder:
        rows = [_measure_file(kind, size_mb, Path(folder)) for kind, size_mb in cases]
    return Report("csv_reading", {"quick": quick, "trials": TRIALS}, rows)
