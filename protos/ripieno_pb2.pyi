from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class FromWorker(_message.Message):
    __slots__ = ("epoch", "hello", "result", "chunk", "heartbeat", "goodbye", "fetch", "segments", "relay")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    HELLO_FIELD_NUMBER: _ClassVar[int]
    RESULT_FIELD_NUMBER: _ClassVar[int]
    CHUNK_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_FIELD_NUMBER: _ClassVar[int]
    GOODBYE_FIELD_NUMBER: _ClassVar[int]
    FETCH_FIELD_NUMBER: _ClassVar[int]
    SEGMENTS_FIELD_NUMBER: _ClassVar[int]
    RELAY_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    hello: Hello
    result: Result
    chunk: Chunk
    heartbeat: Heartbeat
    goodbye: Goodbye
    fetch: Fetch
    segments: Segments
    relay: Relay
    def __init__(self, epoch: _Optional[int] = ..., hello: _Optional[_Union[Hello, _Mapping]] = ..., result: _Optional[_Union[Result, _Mapping]] = ..., chunk: _Optional[_Union[Chunk, _Mapping]] = ..., heartbeat: _Optional[_Union[Heartbeat, _Mapping]] = ..., goodbye: _Optional[_Union[Goodbye, _Mapping]] = ..., fetch: _Optional[_Union[Fetch, _Mapping]] = ..., segments: _Optional[_Union[Segments, _Mapping]] = ..., relay: _Optional[_Union[Relay, _Mapping]] = ...) -> None: ...

class ToWorker(_message.Message):
    __slots__ = ("epoch", "acknowledged", "welcome", "assignments", "cancel", "chunk", "release", "goodbye", "segments", "fetch", "heartbeat", "relay")
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    ACKNOWLEDGED_FIELD_NUMBER: _ClassVar[int]
    WELCOME_FIELD_NUMBER: _ClassVar[int]
    ASSIGNMENTS_FIELD_NUMBER: _ClassVar[int]
    CANCEL_FIELD_NUMBER: _ClassVar[int]
    CHUNK_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    GOODBYE_FIELD_NUMBER: _ClassVar[int]
    SEGMENTS_FIELD_NUMBER: _ClassVar[int]
    FETCH_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_FIELD_NUMBER: _ClassVar[int]
    RELAY_FIELD_NUMBER: _ClassVar[int]
    epoch: int
    acknowledged: int
    welcome: Welcome
    assignments: Assignments
    cancel: Cancel
    chunk: Chunk
    release: Release
    goodbye: Goodbye
    segments: Segments
    fetch: Fetch
    heartbeat: Heartbeat
    relay: Relay
    def __init__(self, epoch: _Optional[int] = ..., acknowledged: _Optional[int] = ..., welcome: _Optional[_Union[Welcome, _Mapping]] = ..., assignments: _Optional[_Union[Assignments, _Mapping]] = ..., cancel: _Optional[_Union[Cancel, _Mapping]] = ..., chunk: _Optional[_Union[Chunk, _Mapping]] = ..., release: _Optional[_Union[Release, _Mapping]] = ..., goodbye: _Optional[_Union[Goodbye, _Mapping]] = ..., segments: _Optional[_Union[Segments, _Mapping]] = ..., fetch: _Optional[_Union[Fetch, _Mapping]] = ..., heartbeat: _Optional[_Union[Heartbeat, _Mapping]] = ..., relay: _Optional[_Union[Relay, _Mapping]] = ...) -> None: ...

class Hello(_message.Message):
    __slots__ = ("protocol", "run", "secret", "worker", "process", "role", "slots", "labels", "host_token", "last_epoch", "held", "values", "interleaves", "awaited", "host", "folder")
    class LabelsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    RUN_FIELD_NUMBER: _ClassVar[int]
    SECRET_FIELD_NUMBER: _ClassVar[int]
    WORKER_FIELD_NUMBER: _ClassVar[int]
    PROCESS_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    SLOTS_FIELD_NUMBER: _ClassVar[int]
    LABELS_FIELD_NUMBER: _ClassVar[int]
    HOST_TOKEN_FIELD_NUMBER: _ClassVar[int]
    LAST_EPOCH_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    VALUES_FIELD_NUMBER: _ClassVar[int]
    INTERLEAVES_FIELD_NUMBER: _ClassVar[int]
    AWAITED_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    FOLDER_FIELD_NUMBER: _ClassVar[int]
    protocol: int
    run: str
    secret: str
    worker: str
    process: bytes
    role: str
    slots: int
    labels: _containers.ScalarMap[str, str]
    host_token: bytes
    last_epoch: int
    held: _containers.RepeatedCompositeFieldContainer[Attempt]
    values: _containers.RepeatedScalarFieldContainer[str]
    interleaves: bool
    awaited: _containers.RepeatedCompositeFieldContainer[Transfer]
    host: str
    folder: str
    def __init__(self, protocol: _Optional[int] = ..., run: _Optional[str] = ..., secret: _Optional[str] = ..., worker: _Optional[str] = ..., process: _Optional[bytes] = ..., role: _Optional[str] = ..., slots: _Optional[int] = ..., labels: _Optional[_Mapping[str, str]] = ..., host_token: _Optional[bytes] = ..., last_epoch: _Optional[int] = ..., held: _Optional[_Iterable[_Union[Attempt, _Mapping]]] = ..., values: _Optional[_Iterable[str]] = ..., interleaves: _Optional[bool] = ..., awaited: _Optional[_Iterable[_Union[Transfer, _Mapping]]] = ..., host: _Optional[str] = ..., folder: _Optional[str] = ...) -> None: ...

class Welcome(_message.Message):
    __slots__ = ("resumed", "run", "settings", "heartbeat_s", "interleaves", "received", "settled")
    RESUMED_FIELD_NUMBER: _ClassVar[int]
    RUN_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_S_FIELD_NUMBER: _ClassVar[int]
    INTERLEAVES_FIELD_NUMBER: _ClassVar[int]
    RECEIVED_FIELD_NUMBER: _ClassVar[int]
    SETTLED_FIELD_NUMBER: _ClassVar[int]
    resumed: bool
    run: str
    settings: bytes
    heartbeat_s: float
    interleaves: bool
    received: _containers.RepeatedCompositeFieldContainer[Transfer]
    settled: _containers.RepeatedCompositeFieldContainer[Attempt]
    def __init__(self, resumed: _Optional[bool] = ..., run: _Optional[str] = ..., settings: _Optional[bytes] = ..., heartbeat_s: _Optional[float] = ..., interleaves: _Optional[bool] = ..., received: _Optional[_Iterable[_Union[Transfer, _Mapping]]] = ..., settled: _Optional[_Iterable[_Union[Attempt, _Mapping]]] = ...) -> None: ...

class Transfer(_message.Message):
    __slots__ = ("name", "offset")
    NAME_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    name: str
    offset: int
    def __init__(self, name: _Optional[str] = ..., offset: _Optional[int] = ...) -> None: ...

class Attempt(_message.Message):
    __slots__ = ("work_id", "attempt")
    WORK_ID_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    work_id: int
    attempt: int
    def __init__(self, work_id: _Optional[int] = ..., attempt: _Optional[int] = ...) -> None: ...

class Input(_message.Message):
    __slots__ = ("input", "value")
    INPUT_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    input: str
    value: str
    def __init__(self, input: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...

class Assignment(_message.Message):
    __slots__ = ("attempt", "round", "kind", "inputs", "params", "control")
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    INPUTS_FIELD_NUMBER: _ClassVar[int]
    PARAMS_FIELD_NUMBER: _ClassVar[int]
    CONTROL_FIELD_NUMBER: _ClassVar[int]
    attempt: Attempt
    round: int
    kind: str
    inputs: _containers.RepeatedCompositeFieldContainer[Input]
    params: bytes
    control: bool
    def __init__(self, attempt: _Optional[_Union[Attempt, _Mapping]] = ..., round: _Optional[int] = ..., kind: _Optional[str] = ..., inputs: _Optional[_Iterable[_Union[Input, _Mapping]]] = ..., params: _Optional[bytes] = ..., control: _Optional[bool] = ...) -> None: ...

class Assignments(_message.Message):
    __slots__ = ("items", "incoming")
    ITEMS_FIELD_NUMBER: _ClassVar[int]
    INCOMING_FIELD_NUMBER: _ClassVar[int]
    items: _containers.RepeatedCompositeFieldContainer[Assignment]
    incoming: _containers.RepeatedCompositeFieldContainer[Incoming]
    def __init__(self, items: _Optional[_Iterable[_Union[Assignment, _Mapping]]] = ..., incoming: _Optional[_Iterable[_Union[Incoming, _Mapping]]] = ...) -> None: ...

class Incoming(_message.Message):
    __slots__ = ("name", "folder")
    NAME_FIELD_NUMBER: _ClassVar[int]
    FOLDER_FIELD_NUMBER: _ClassVar[int]
    name: str
    folder: str
    def __init__(self, name: _Optional[str] = ..., folder: _Optional[str] = ...) -> None: ...

class Fetch(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class Segments(_message.Message):
    __slots__ = ("digests",)
    DIGESTS_FIELD_NUMBER: _ClassVar[int]
    digests: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, digests: _Optional[_Iterable[bytes]] = ...) -> None: ...

class Cancel(_message.Message):
    __slots__ = ("attempts", "late")
    ATTEMPTS_FIELD_NUMBER: _ClassVar[int]
    LATE_FIELD_NUMBER: _ClassVar[int]
    attempts: _containers.RepeatedCompositeFieldContainer[Attempt]
    late: _containers.RepeatedCompositeFieldContainer[Attempt]
    def __init__(self, attempts: _Optional[_Iterable[_Union[Attempt, _Mapping]]] = ..., late: _Optional[_Iterable[_Union[Attempt, _Mapping]]] = ...) -> None: ...

class Result(_message.Message):
    __slots__ = ("attempt", "outputs", "metrics", "computed_s", "failure", "unsent_bytes", "deferred", "report")
    class OutputsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class MetricsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    OUTPUTS_FIELD_NUMBER: _ClassVar[int]
    METRICS_FIELD_NUMBER: _ClassVar[int]
    COMPUTED_S_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    UNSENT_BYTES_FIELD_NUMBER: _ClassVar[int]
    DEFERRED_FIELD_NUMBER: _ClassVar[int]
    REPORT_FIELD_NUMBER: _ClassVar[int]
    attempt: Attempt
    outputs: _containers.ScalarMap[str, str]
    metrics: _containers.ScalarMap[str, float]
    computed_s: float
    failure: Failure
    unsent_bytes: int
    deferred: _containers.RepeatedScalarFieldContainer[str]
    report: bytes
    def __init__(self, attempt: _Optional[_Union[Attempt, _Mapping]] = ..., outputs: _Optional[_Mapping[str, str]] = ..., metrics: _Optional[_Mapping[str, float]] = ..., computed_s: _Optional[float] = ..., failure: _Optional[_Union[Failure, _Mapping]] = ..., unsent_bytes: _Optional[int] = ..., deferred: _Optional[_Iterable[str]] = ..., report: _Optional[bytes] = ...) -> None: ...

class Failure(_message.Message):
    __slots__ = ("cause", "message", "traceback")
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    TRACEBACK_FIELD_NUMBER: _ClassVar[int]
    cause: str
    message: str
    traceback: str
    def __init__(self, cause: _Optional[str] = ..., message: _Optional[str] = ..., traceback: _Optional[str] = ...) -> None: ...

class Chunk(_message.Message):
    __slots__ = ("name", "offset", "size_bytes", "data", "crc32", "copy")
    class Copy(_message.Message):
        __slots__ = ("segment", "offset", "size_bytes")
        SEGMENT_FIELD_NUMBER: _ClassVar[int]
        OFFSET_FIELD_NUMBER: _ClassVar[int]
        SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
        segment: bytes
        offset: int
        size_bytes: int
        def __init__(self, segment: _Optional[bytes] = ..., offset: _Optional[int] = ..., size_bytes: _Optional[int] = ...) -> None: ...
    NAME_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    CRC32_FIELD_NUMBER: _ClassVar[int]
    COPY_FIELD_NUMBER: _ClassVar[int]
    name: str
    offset: int
    size_bytes: int
    data: bytes
    crc32: int
    copy: Chunk.Copy
    def __init__(self, name: _Optional[str] = ..., offset: _Optional[int] = ..., size_bytes: _Optional[int] = ..., data: _Optional[bytes] = ..., crc32: _Optional[int] = ..., copy: _Optional[_Union[Chunk.Copy, _Mapping]] = ...) -> None: ...

class Release(_message.Message):
    __slots__ = ("names",)
    NAMES_FIELD_NUMBER: _ClassVar[int]
    names: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, names: _Optional[_Iterable[str]] = ...) -> None: ...

class Relay(_message.Message):
    __slots__ = ("workers", "key", "value")
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    workers: _containers.RepeatedScalarFieldContainer[str]
    key: str
    value: bytes
    def __init__(self, workers: _Optional[_Iterable[str]] = ..., key: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...

class Heartbeat(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Goodbye(_message.Message):
    __slots__ = ("reason", "replaced")
    REASON_FIELD_NUMBER: _ClassVar[int]
    REPLACED_FIELD_NUMBER: _ClassVar[int]
    reason: str
    replaced: bool
    def __init__(self, reason: _Optional[str] = ..., replaced: _Optional[bool] = ...) -> None: ...
