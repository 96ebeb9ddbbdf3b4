"""Transport of what a run's processes print and log, from any host to the engine.

Whoever forks a process also reads its stdout and stderr, so the last lines of a process that crashes are delivered.
The engine's side (`server`) is not imported here, so that workers start faster.
"""

from ripieno.cluster.log_streaming.log_sender import OUTPUT_ENV, SOURCE_ENV, OutputConnection
from ripieno.cluster.log_streaming.stdout_forwarding import OutputRelay
from ripieno.cluster.log_streaming.stdout_redaction import redact_own_output

__all__ = ["OUTPUT_ENV", "SOURCE_ENV", "OutputConnection", "OutputRelay", "redact_own_output"]
