"""The manual's shell commands work. Each page is executed here or covered by another test."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file

from tests.unit.test_docs import EXAMPLES, PAGES, ROOT, blocks

TYPED = (
    "index.md",
    "installation.md",
    "data.md",
    "quickstart.md",
    "simulate.md",
    "monitoring.md",
    "merge-large-models.md",
    "README.md",
)
"""Pages, and the READMEs of examples."""

COVERED_BY = {
    "administration.md": "tests/unit/controller/test_team_policy.py",
    "autoscaling.md": "tests/e2e/test_autoscaler.py",
    "storage.md": "tests/e2e/test_bucket.py",
    "commands.md": "tests/e2e/test_command_runs.py",
    "environment.md": "tests/integration/test_run_environment.py",
    "gpus.md": "tests/integration/test_runs_on_device.py",
    "logging.md": "tests/integration/test_user_logging.py",
    "remote.md": "tests/e2e/test_remote_client.py",
    "controller.md": "tests/e2e/test_controller.py",
    "cross-silo.md": "tests/e2e/test_sites.py",
    "extending.md": "tests/unit/spec/test_plugins.py",
    "multi-node.md": "tests/e2e/test_remote_workers.py",
    "predict.md": "tests/e2e/test_predict_command.py",
    "ray-jobs.md": "tests/e2e/test_ray_jobs.py",
    "scheduling.md": "tests/e2e/test_controller.py",
}
"""Pages that need several processes, hosts or another environment, and the test that covers each."""

OF_CI = re.compile(r"^(make (run|install|test)\b|\. \.venv|uv build|pip install dist/)")
"""Commands that CI runs in a fresh clone."""

LONG = re.compile(r"^(ripieno run examples/fashion_mnist/train.yaml[^#]*)")
SHORT = r"\1 --set train.epochs=0.05 "
"""Minutes of training are the same in seconds."""

NEEDS_OUTSIDE_RESOURCES = re.compile(r"bert-base|r-7f3a2c|RAY_ADDRESS=auto")
"""References that are unavailable here: Hub models, placeholder runs and a cluster."""


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_every_page_is_executed_here_or_covered_by_another_test(page: Path) -> None:
    if any(block.language == "sh" for block in blocks(page)):
        assert page.name in TYPED or (ROOT / COVERED_BY[page.name]).exists()


def write_merge_inputs(folder: Path) -> None:
    """Write the models, the LoRA adapter and the mergekit configuration that the manual names."""
    pretrained = torch.randn(64, 64)
    for name in ("base", "code", "math", "clean", "noisy", "model"):
        (folder / name).mkdir()
        save_file({"layers.0.weight": pretrained + 0.1 * torch.randn(64, 64)}, folder / name / "model.safetensors")
    (adapter := folder / "my-adapter").mkdir()
    factors = {"A": torch.randn(2, 64), "B": torch.randn(64, 2)}
    tensors = {f"base_model.model.layers.0.lora_{name}.weight": factor for name, factor in factors.items()}
    save_file(tensors, adapter / "adapter_model.safetensors")
    (adapter / "adapter_config.json").write_text('{"peft_type": "LORA", "r": 2, "lora_alpha": 2}')
    (folder / "config.yaml").write_text(
        "{merge_method: linear, models: [{model: code}, {model: math}], parameters: {weight: 0.5}}"
    )


@pytest.mark.soak
@pytest.mark.parametrize(
    "page",
    # The multi-node example needs a cluster; test_multi_node_example.py runs it.
    [page for page in (*PAGES, *EXAMPLES) if page.name in TYPED and page.parent.name != "multi_node"],
    ids=lambda page: f"{page.parent.name}/{page.name}",
)
def test_the_commands_of_a_page_run(page: Path, tmp_path: Path) -> None:
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    write_merge_inputs(tmp_path)
    typed = ["set -e", "ripieno run examples/fashion_mnist/train.yaml"]  # pages assume that a run exists
    for block in blocks(page):
        if block.language == "sh":
            typed += [
                line
                for line in block.text.splitlines()
                if not OF_CI.search(line) and not NEEDS_OUTSIDE_RESOURCES.search(line)
            ]
        elif block.language == "python" and page.name == "quickstart.md":
            typed += ["cat > task.py <<'END'", block.text, "END"]
    typed = [LONG.sub(SHORT, line) for line in typed]
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    done = subprocess.run(
        ["bash", "-c", "\n".join(typed)], cwd=tmp_path, env=environment, capture_output=True, text=True
    )
    assert done.returncode == 0, f"{done.stdout[-2000:]}\n{done.stderr[-2000:]}"
