"""Generate the Python modules from protos/*.proto, or check that they are up to date.

    python -m ripieno.protos.generate [--check]

Needs the `dev` extra.
"""

import argparse
import re
import sys
import tempfile
from importlib.resources import files
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]

VERSION_CHECKS = re.compile(
    r"^from google.protobuf import runtime_version .*?\n"
    r"|^_runtime_version.ValidateProtobufRuntimeVersion\(.*?^\)\n"
    r"|^GRPC_GENERATED_VERSION = .*?^    \)\n",
    re.MULTILINE | re.DOTALL,
)
"""Generated code that rejects any protobuf or grpcio older than the generator. CI tests our lower bounds instead."""


def generate(out: Path) -> list[Path]:
    """Write the generated modules under `out` and return their relative paths. Raises RuntimeError."""
    from grpc_tools import protoc

    sources = [str(path.relative_to(ROOT)) for path in sorted((ROOT / "ripieno" / "protos").glob("*.proto"))]
    well_known = files("grpc_tools") / "_proto"
    outputs = [f"--{kind}_out={out}" for kind in ("python", "grpc_python", "pyi")]
    if protoc.main(["protoc", f"-I{ROOT}", f"-I{well_known}", *outputs, *(str(ROOT / source) for source in sources)]):
        raise RuntimeError(f"protoc failed on {', '.join(sources)}; see its output above")
    modules = sorted((out / "ripieno" / "protos").glob("*_pb2*.py*"))
    for module in modules:
        module.write_text(VERSION_CHECKS.sub("", module.read_text()))
    return [module.relative_to(out) for module in modules]


def find_outdated() -> list[Path]:
    """Return the generated modules that are stale, missing or superfluous."""
    with tempfile.TemporaryDirectory() as folder:
        fresh = {path: (Path(folder) / path).read_bytes() for path in generate(Path(folder))}
    there = {path.relative_to(ROOT): path.read_bytes() for path in (ROOT / "ripieno" / "protos").glob("*_pb2*.py*")}
    return sorted(path for path in fresh.keys() | there.keys() if fresh.get(path) != there.get(path))


def main() -> int:
    parser = argparse.ArgumentParser(description="generate protos/*_pb2*.py from protos/*.proto")
    parser.add_argument("--check", action="store_true", help="write nothing; exit 1 if a module is out of date")
    if not parser.parse_args().check:
        generate(ROOT)
        return 0
    if stale := find_outdated():
        names = ", ".join(map(str, stale))
        print(f"{names}: out of date with the .proto files. Run `make protos` and commit the result.", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
