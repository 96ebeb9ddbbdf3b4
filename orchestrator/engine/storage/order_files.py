"""The files through which an owner's orders reach a run's engine, and its answers come back.

An order's file stays. An engine applies each order that its state has no answer to, so a kill loses and repeats none.
"""

from __future__ import annotations

import os
import time
from collections.abc import Container
from contextlib import suppress
from secrets import token_hex
from typing import Any

import msgspec

from ripieno.orchestrator.engine.core.messages import Answer, Order, OrderKind
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.storage.safe_file_writes import private_files, read_file, sync_folder, write_durably

ORDER = ".order"
ANSWER = ".answer"


def create_order(kind: OrderKind, value: Any) -> Order:
    """Return an order whose ID sorts after those of earlier ones."""
    return Order(f"{time.time_ns()}-{token_hex(4)}", kind, value)


@private_files()
def write_order(files: RunFolder, order: Order) -> None:
    """Store an order durably. Raises OSError."""
    file = files.orders / f"{order.id}{ORDER}"
    files.orders.mkdir(exist_ok=True)
    sync_folder(files.path)
    write_durably(file, [msgspec.json.encode(order)])
    for path in (file, files.orders):
        with suppress(OSError):  # the engine could not read root's files
            os.chown(path, files.path.stat().st_uid, -1)


def read_orders(files: RunFolder, answered: Container[str]) -> list[Order]:
    """Return the other orders that can be read now, oldest first."""
    orders = []
    with suppress(OSError):
        for file in sorted(files.orders.glob(f"*{ORDER}")):
            if file.stem not in answered:
                with suppress(msgspec.DecodeError):
                    orders.append(msgspec.json.decode(read_file(file), type=Order)._replace(id=file.stem))
    return orders


def write_answer(files: RunFolder, order_id: str, answer: Answer) -> None:
    """Answer an order whose journal record is durable. Raises OSError."""
    write_durably(files.orders / f"{order_id}{ANSWER}", [msgspec.json.encode(answer)])


def read_answer(files: RunFolder, order_id: str) -> Answer | None:
    try:
        return msgspec.json.decode(read_file(files.orders / f"{order_id}{ANSWER}"), type=Answer)
    except FileNotFoundError:
        return None
