"""The controller and the engine decode the same record types in several threads."""

import subprocess
import sys

# Reading the enum's members runs Python code while msgspec builds the schema, so another thread can run there.
PROGRAM = """
import enum, threading, msgspec

decoded = []

def decode():
    decoded.append(msgspec.convert({"state": "queued", "priority": 1}, Record).priority)

class Interrupting(enum.EnumMeta):
    def __getattribute__(cls, name):
        if name == "_value2member_map_" and waiting:
            thread = waiting.pop()
            thread.start()
            thread.join(5)
        return super().__getattribute__(name)

waiting = []

class State(enum.Enum, metaclass=Interrupting):
    QUEUED = "queued"

class Record(msgspec.Struct):
    state: State
    priority: int

waiting.append(second := threading.Thread(target=decode))
decode()
second.join()
assert decoded == [1, 1], decoded
"""


def test_a_thread_decodes_a_type_whose_schema_another_thread_is_building():
    process = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stderr
