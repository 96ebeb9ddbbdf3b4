"""A simulated Mac for processes that have this folder on PYTHONPATH: no torch, Ray, MLflow or Linux-only calls."""

import os
import select
import signal
import socket
import sys
import sysconfig
from importlib import import_module

LINUX_ONLY = {
    os: "sched_getaffinity sched_setaffinity fdatasync posix_fallocate posix_fadvise pidfd_open memfd_create pipe2 "
    "copy_file_range splice eventfd getrandom O_TMPFILE O_PATH O_DIRECT O_NOATIME",
    select: "epoll POLLRDHUP",
    signal: "sigtimedwait sigwaitinfo pidfd_send_signal",
    socket: "SO_PEERCRED TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_QUICKACK",
}


def hide_linux_folders(event, arguments):
    if event in ("open", "os.listdir", "os.scandir") and str(arguments[0]).startswith(("/proc", "/sys/", "/dev/shm")):
        raise FileNotFoundError(2, "No such file or directory", arguments[0])


sysconfig.get_config_vars()
for name in ("psutil", "urllib.request", "ctypes", "numpy", "asyncio", "tempfile"):  # they pick native code by platform
    import_module(name)
for module, names in LINUX_ONLY.items():
    for name in names.split():
        vars(module).pop(name, None)
sys.modules.update(torch=None, ray=None, mlflow=None)
sys.addaudithook(hide_linux_folders)
sys.platform = "darwin"
