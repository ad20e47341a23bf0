"""Takes away from Tidelog what macOS or Windows lacks. `OTHER_SYSTEM` names the system.

Only imports by Tidelog's own modules are affected: the standard library and other packages have their own
code for each system, and need these calls on Linux.
"""

import builtins
import ctypes
import os
import resource
import sys
from types import ModuleType, SimpleNamespace

LINUX_ONLY = {
    "os": "eventfd fdatasync getrandom memfd_create pidfd_open pipe2 posix_fadvise posix_fallocate"
    " sched_getaffinity sched_setaffinity splice waitid O_DIRECT O_PATH O_TMPFILE",
    "resource": "prlimit RUSAGE_THREAD",
    "select": "epoll",
    "signal": "pidfd_send_signal sigtimedwait sigwaitinfo SIGRTMIN",
    "socket": "SO_PEERCRED SOCK_CLOEXEC SOCK_NONBLOCK TCP_CORK TCP_KEEPIDLE TCP_QUICKACK TCP_USER_TIMEOUT",
    "time": "CLOCK_BOOTTIME pthread_getcpuclockid",
}
UNIX_ONLY = {
    "os": "chown fchmod fork getegid geteuid getgid getuid killpg register_at_fork setsid statvfs sysconf"
    " uname O_CLOEXEC O_DIRECTORY O_NOFOLLOW",
    "signal": "alarm pthread_sigmask setitimer SIG_BLOCK SIGCHLD SIGHUP SIGKILL SIGUSR1",
    "socket": "AF_UNIX MSG_DONTWAIT SO_REUSEPORT",
    "time": "clock_gettime tzset",
}
UNIX_MODULES = {"fcntl", "grp", "pty", "pwd", "resource", "termios"}
IS_WINDOWS = os.environ["OTHER_SYSTEM"] == "Windows"


class Reduced(ModuleType):
    def __getattr__(self, name):
        module = self.__name__
        if name in f"{LINUX_ONLY.get(module, '')} {UNIX_ONLY.get(module, '') * IS_WINDOWS}".split():
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        if (module, name) == ("ctypes", "CDLL"):
            return c_library
        return getattr(sys.modules[module], name)


def c_library(name):
    if IS_WINDOWS:
        raise TypeError("there is no library None")
    return SimpleNamespace() if name is None else ctypes.CDLL(name)


def is_ours(names):
    return (names or {}).get("__name__", "").startswith("tidelog")


def reduced_import(name, names=None, *rest, real=builtins.__import__, **options):
    module = real(name, names, *rest, **options)
    if is_ours(names):
        if IS_WINDOWS and name in UNIX_MODULES:
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)
        if name in {*LINUX_ONLY, *UNIX_ONLY, "ctypes"}:
            return Reduced(name)
    return module


def hide_proc(event, arguments):
    if event == "open" and str(arguments[0]).startswith(("/proc/", "/sys/")):
        frame = sys._getframe(1)  # noqa: SLF001
        while frame.f_globals["__name__"].startswith("pathlib"):
            frame = frame.f_back
        if is_ours(frame.f_globals):
            raise FileNotFoundError(arguments[0])


builtins.__import__ = reduced_import
sys.addaudithook(hide_proc)
# The default of macOS.
resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
