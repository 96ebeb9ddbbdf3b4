"""The upper bound for the Flower app: one loop per core that only calls it, always with the same weights."""

from __future__ import annotations

import time

import flower_app
import model_and_data
import plain_loop
from flwr.app import DEFAULT_TTL, ArrayRecord, Context, Message, MessageType, Metadata, RecordDict


def main(process: int) -> None:
    content = RecordDict({"arrays": ArrayRecord(flower_app.build_model().state_dict())})
    for number in range(1, model_and_data.rounds() + 1):
        for client in plain_loop.sample_clients(process):
            metadata = Metadata(1, "", 0, client, "", str(number), time.time(), DEFAULT_TTL, MessageType.TRAIN)
            context = Context(1, client, {"partition-id": client}, RecordDict(), {})
            flower_app.app(Message(content=content, metadata=metadata), context)
        plain_loop.report_round(process, number)


if __name__ == "__main__":
    plain_loop.run_on_each_core(main)
