"""A worker's end of a Unix socket."""

import socket
from contextlib import closing
from threading import Timer

from ripieno.cluster.worker_connections.unix_socket_transport import ClientFrames, _encode_frame
from ripieno.protos import ripieno_pb2 as pb


def test_a_default_socket_timeout_set_by_a_task_does_not_end_an_idle_stream(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # keeps the socket's path short
    before = socket.getdefaulttimeout()
    with socket.create_server("frames", family=socket.AF_UNIX) as listener:
        socket.setdefaulttimeout(0.01)
        try:
            frames = ClientFrames("frames")
        finally:
            socket.setdefaulttimeout(before)
        with closing(frames), listener.accept()[0] as engine:
            Timer(0.1, engine.sendall, [_encode_frame(pb.ToWorker(epoch=1))]).start()
            assert next(iter(frames)) == pb.ToWorker(epoch=1)
