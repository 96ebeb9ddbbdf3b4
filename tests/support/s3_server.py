"""A real S3 server (SeaweedFS) that checks credentials and can be made unreachable."""

from __future__ import annotations

import json
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from pyarrow import fs

from tests.support.faulty_tcp_proxy import Proxy
from tests.support.ports import free_port

BUCKET, REGION, SECRET = "bucket", "us-east-1", "test-secret"
ACTIONS = {"writer": ["Admin", "Read", "List", "Tagging", "Write"], "reader": ["Read", "List"]}
PARTS = ("master", "volume", "filer", "s3")
START_TIMEOUT_S = 120.0


class S3Server:
    """A server with one bucket.

    Attributes:
        uri: A value for the spec's `storage`.
        endpoint: The URL for other clients, such as MLflow's.
        environment: Variables with credentials that may read and write.
        read_only_environment: Variables with credentials that may only read.
        proxy: The proxy behind `uri` and `endpoint`, for more kinds of faults.
        files: The test's own access, which outages do not affect. Paths start with `bucket/`.
    """

    def __init__(self, address: str) -> None:
        self.proxy = Proxy(address)
        self.endpoint = f"http://{self.proxy.address}"
        self.uri = self.make_uri("runs")
        self.environment, self.read_only_environment = _make_environment("writer"), _make_environment("reader")
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
            self.files = fs.S3FileSystem(
                access_key="writer",
                secret_key=SECRET,
                region=REGION,
                endpoint_override=f"http://{address}",
                allow_bucket_creation=True,
            )

    def make_uri(self, prefix: str) -> str:
        """Return the URI of a prefix in the bucket, so that tests can share a server."""
        return f"s3://{BUCKET}/{prefix}?endpoint_override={self.proxy.address}&scheme=http&region={REGION}"

    def list_keys(self, prefix: str = "") -> list[str]:
        """Return the sorted keys of the objects that start with `prefix`."""
        found = self.files.get_file_info(fs.FileSelector(BUCKET, recursive=True))
        keys = (entry.path.removeprefix(f"{BUCKET}/") for entry in found if entry.is_file)
        return sorted(key for key in keys if key.startswith(prefix))

    def read(self, key: str) -> bytes:
        with self.files.open_input_file(f"{BUCKET}/{key}") as file:
            return bytes(file.read())

    @contextmanager
    def outage(self, *, hanging: bool = False) -> Iterator[None]:
        """Reset every connection inside the context or, with `hanging`, leave it unanswered."""
        (self.proxy.stall if hanging else self.proxy.cut)()
        try:
            yield
        finally:
            self.proxy.heal()


@contextmanager
def s3_server() -> Iterator[S3Server]:
    """Yield a server on loopback with an empty bucket. Skips the test if `weed` is not installed."""
    if (weed := shutil.which("weed")) is None:
        pytest.skip("needs weed (SeaweedFS)")
    names = [f"{part}.port{kind}" for part in PARTS for kind in ("", ".grpc")]
    unused: set[int] = set()
    while len(unused) < len(names):
        unused.add(free_port())
    ports = dict(zip(names, unused, strict=True))
    identities = [
        {"name": name, "credentials": [{"accessKey": name, "secretKey": SECRET}], "actions": actions}
        for name, actions in ACTIONS.items()
    ]
    with TemporaryDirectory(dir="/tmp", prefix="s3-") as folder:  # a short path, since it holds sockets
        config, log = Path(folder, "s3.json"), Path(folder, "log")
        config.write_text(json.dumps({"identities": identities}))
        command = [
            *(weed, "-logtostderr", "server", f"-dir={folder}", "-master.telemetry=false"),
            *("-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-s3.ip.bind=127.0.0.1", "-master.peers=none"),
            *("-s3", f"-s3.config={config}", "-s3.port.iceberg=0"),
            *("-master.volumeSizeLimitMB=1024", "-volume.max=100", "-volume.minFreeSpace=0"),
            *(f"-{part}.localSocket={folder}/{part}.sock" for part in ("filer", "s3")),
            *(f"-{name}={port}" for name, port in ports.items()),
        ]
        server = S3Server(f"127.0.0.1:{ports['s3.port']}")
        with (
            closing(server.proxy),
            log.open("w") as output,
            subprocess.Popen(command, cwd=folder, env={"HOME": folder}, stdout=output, stderr=output) as process,
        ):
            try:
                _create_bucket(server.files, process, log)
                yield server
            finally:
                process.kill()
                for part in PARTS:  # no option moves these sockets
                    Path(f"/tmp/seaweedfs-{part}-grpc-{ports[part + '.port.grpc']}.sock").unlink(missing_ok=True)


def _create_bucket(files: fs.S3FileSystem, process: subprocess.Popen[bytes], log: Path) -> None:
    """Create the bucket, and wait until it accepts objects."""
    deadline_s = time.monotonic() + START_TIMEOUT_S
    while True:
        try:
            files.create_dir(BUCKET)
            with files.open_output_stream(f"{BUCKET}/probe") as probe:
                probe.write(b"probe")
            files.delete_file(f"{BUCKET}/probe")
            return
        except OSError:
            assert process.poll() is None, log.read_text()
            assert time.monotonic() < deadline_s, log.read_text()
            time.sleep(0.2)


def _make_environment(access_key: str) -> dict[str, str]:
    return {
        "AWS_ACCESS_KEY_ID": access_key,
        "AWS_SECRET_ACCESS_KEY": SECRET,
        "AWS_DEFAULT_REGION": REGION,
        "AWS_EC2_METADATA_DISABLED": "true",
    }
