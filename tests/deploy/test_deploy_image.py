"""The pip steps of deploy/Dockerfile install a working `ripieno` from the build context.

There is no Docker engine. The steps run in a new virtual environment that links to this one's libraries, so pip checks
the dependencies against the constraints but downloads nothing. The steps that use apt are not run.
"""

import json
import os
import re
import shutil
import subprocess
import sysconfig
import venv
from pathlib import Path

import pytest

from tests.support.deploy_image import copy_context, read_instructions, read_variables
from tests.support.message_assertions import Mentions

pytestmark = [pytest.mark.e2e, pytest.mark.soak]


def create_environment(folder):
    venv.create(folder, symlinks=True)
    (packages,) = folder.glob("lib/python*/site-packages")
    for library in Path(sysconfig.get_path("purelib")).iterdir():
        if "ripieno" not in library.name and library.name != "__pycache__":
            (packages / library.name).symlink_to(library)
    (folder / "bin" / "pip").write_text('#!/bin/sh\nexec python -m pip "$@"\n')
    (folder / "bin" / "pip").chmod(0o755)


def test_the_installed_entry_point_shows_its_help_and_checks_the_copied_example(tmp_path):
    pytest.importorskip("hatchling", reason="needs the extra `deploy`: pip install -c constraints.txt -e '.[deploy]'")
    context, home, mounts = copy_context(tmp_path / "context"), tmp_path / "home", tmp_path / "mounts"
    home.mkdir()
    mounts.mkdir()
    create_environment(tmp_path / "python")
    variables = {
        "PATH": os.pathsep.join([str(tmp_path / "python" / "bin"), os.defpath]),
        "HOME": str(home),
        "PIP_NO_INDEX": "1",
        "PIP_NO_BUILD_ISOLATION": "false",  # pip reads this as --no-build-isolation
        **dict(line.split("=", 1) for line in read_instructions("ARG")),
        **read_variables(),
    }

    def run(*words):
        done = subprocess.run(words, cwd=home, env=variables, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    for step in (line for line in read_instructions("RUN") if "pip install" in line):
        step = step.replace("/tmp/", f"{mounts}/")
        for source, target in re.findall(r"--mount=type=bind(?:,source=([^,]+))?,target=([^,\s]+)", step):
            Path(target).symlink_to(context / source)
        run("sh", "-c", re.sub(r"--mount=\S+", "", step))
    shutil.move(context / "examples", home)
    shutil.rmtree(context)

    (entrypoint,), (arguments,) = (map(json.loads, read_instructions(kind)) for kind in ("ENTRYPOINT", "CMD"))
    assert run(*entrypoint, *arguments) == Mentions("submit")
    run(*entrypoint, "run", "examples/fashion_mnist/train.yaml", "--check")
