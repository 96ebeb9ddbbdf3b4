"""The files of a run that its backup gets without their secrets. `JournalBackup` does that for the first record."""

from __future__ import annotations

import json
from pathlib import Path

from ripieno._shared.code_importer import CodeCopy
from ripieno.orchestrator.engine.storage.code_copies import list_versions, remove_private_files
from ripieno.orchestrator.engine.storage.file_store import Storage
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.storage.withheld_values import (
    encode_withheld,
    find_secrets,
    hide_values,
    load_withheld,
)
from ripieno.orchestrator.spec import Spec


class BackupFilter:
    """Says which files must not be copied as they are, and uploads what stands for them."""

    def __init__(self, spec: Spec, files: RunFolder) -> None:
        self._files = files
        self._dumped = spec.model_dump(mode="json")
        self._secrets = find_secrets(self._dumped)
        # A snapshot quotes a running command. Such a run has no tensors, so its whole journal restores it too.
        is_quoted = any("command" in keys for keys in self._secrets)
        self._omits_snapshots = is_quoted and spec.runs_command and spec.keep_journal == "all"
        self._uploaded: set[Path] = set()

    def is_private(self, name: str) -> bool:
        files, part = self._files, name.partition("/")[0]
        if part == files.code.name:
            return files.path / name != files.script
        if part == files.snapshots.name:
            return self._omits_snapshots
        return name == files.withheld.name or (name == files.spec.name and bool(self._secrets))

    def upload(self, storage: Storage) -> None:
        """Upload what is new. Raises OSError."""
        files = self._files
        if self._secrets and files.spec not in self._uploaded:
            keys = dict.fromkeys([*load_withheld(files), *self._secrets])
            storage.write(files.withheld.name, [encode_withheld(keys)])
            storage.write(files.spec.name, [json.dumps(hide_values(self._dumped), indent=2).encode(), b"\n"])
            self._uploaded.add(files.spec)
        for version in list_versions(files.code):
            if version not in self._uploaded:
                for name, content in remove_private_files(CodeCopy.read(version)).encode().items():
                    storage.write(f"{files.code.name}/{version.name}/{name}", [content])
                self._uploaded.add(version)
