"""Runs `raftkv` or Python code as on another system: without what Python's documentation marks as missing there.

python other_system.py win32|darwin raftkv WORDS...
python other_system.py win32|darwin code TEXT

With the folder as_macos/ in PYTHONPATH, every Python process runs as on macOS, child processes included.
"""

import asyncio
import builtins
import concurrent.futures.thread
import ctypes.util
import errno
import fcntl
import getpass
import http.client
import importlib.abc
import io
import logging
import multiprocessing
import os
import platform
import random
import resource
import select
import selectors
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import sysconfig
import tempfile
import time
import urllib.request
import uuid
from importlib import import_module

USED = (asyncio, concurrent.futures.thread, getpass, http.client, logging, multiprocessing, platform, random, shutil)
USED += (ctypes.util, ssl, subprocess, tempfile, urllib.request, uuid)
"""The standard library is made for its system, so its modules are loaded while everything is there.

What it looks up later stays.
"""

MISSING = {
    "win32": {
        os: "register_at_fork fork forkpty getuid geteuid getgid getegid getpgid getpgrp getsid killpg "
        "setsid setpgid uname "
        "WUNTRACED WIFSTOPPED WSTOPSIG WIFSIGNALED WTERMSIG tcgetpgrp tcsetpgrp openpty ttyname ctermid "
        "O_CLOEXEC O_NOCTTY O_DIRECTORY O_NONBLOCK O_SYNC O_DSYNC O_NOFOLLOW pread pwrite preadv pwritev readv writev "
        "posix_fallocate posix_fadvise fdatasync sync sysconf fchmod fchown chown lchown chroot mkfifo mknod statvfs "
        "fstatvfs nice getpriority getloadavg sched_yield sched_getscheduler sched_getaffinity sched_setaffinity pipe2 "
        "sendfile wait wait3 wait4 waitid confstr pathconf getgroups initgroups",
        signal: "SIGHUP SIGQUIT SIGUSR1 SIGUSR2 SIGTSTP SIGCONT SIGSTOP SIGTTIN SIGTTOU SIGURG SIGCHLD SIGPIPE SIGKILL "
        "SIGALRM SIGWINCH SIGIO SIGBUS SIGTRAP SIGSYS SIGXCPU pthread_kill pthread_sigmask SIG_BLOCK SIG_UNBLOCK "
        "SIG_SETMASK setitimer getitimer alarm pause sigwait sigwaitinfo sigtimedwait sigpending siginterrupt",
        socket: "AF_NETLINK AF_PACKET SO_REUSEPORT MSG_DONTWAIT MSG_NOSIGNAL SOCK_CLOEXEC SOCK_NONBLOCK "
        "TCP_USER_TIMEOUT TCP_INFO sethostname",
        select: "poll epoll kqueue POLLIN POLLOUT POLLERR POLLHUP POLLNVAL POLLPRI EPOLLIN",
        time: "clock_gettime clock_gettime_ns clock_getres clock_settime CLOCK_BOOTTIME CLOCK_MONOTONIC CLOCK_REALTIME "
        "tzset pthread_getcpuclockid",
    },
    "darwin": {
        os: "posix_fallocate posix_fadvise fdatasync sched_getscheduler sched_getaffinity sched_setaffinity "
        "SCHED_OTHER pipe2 pwritev waitid POSIX_FADV_RANDOM "
        "memfd_create eventfd pidfd_open getxattr splice copy_file_range RWF_DSYNC RWF_HIPRI O_DIRECT O_TMPFILE",
        signal: "sigwaitinfo sigtimedwait pidfd_send_signal",
        select: "epoll EPOLLIN",
        socket: "TCP_USER_TIMEOUT SOCK_CLOEXEC SOCK_NONBLOCK TCP_INFO TCP_KEEPIDLE AF_NETLINK AF_PACKET",
        resource: "RUSAGE_THREAD prlimit",
        fcntl: "F_GETPIPE_SZ F_SETPIPE_SZ",
        time: "CLOCK_BOOTTIME CLOCK_TAI",
    },
}
MISSING_MODULES = {
    "win32": ("fcntl", "pwd", "grp", "resource", "termios", "tty", "pty", "syslog", "uvloop", "readline"),
    "darwin": (),
}
MISSING_PATHS = ("/proc/", "/sys/", "/dev/shm/", "/dev/full/")
F_RDAHEAD, F_FULLFSYNC, OPEN_MAX = 45, 51, 10_240


class MissingModules(importlib.abc.MetaPathFinder):
    def __init__(self, names):
        self.names = names

    def find_spec(self, name, path, target=None):
        if name in self.names:
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)


def without_missing_paths(function):
    def call(*arguments, **options):
        if arguments and f"{arguments[0]}/".startswith(MISSING_PATHS):
            arguments = (f"/missing{arguments[0]}", *arguments[1:])
        return function(*arguments, **options)

    return call


def imitate_macos():
    """Adds its commands of fcntl, its limits of open files, and its single loopback address."""
    control, sync, set_limit, bind = fcntl.fcntl, os.fsync, resource.setrlimit, socket.socket.bind

    def control_there(file, command, argument=0):
        if command == F_FULLFSYNC:
            sync(file)
        return 0 if command in (F_FULLFSYNC, F_RDAHEAD) else control(file, command, argument)

    def set_limit_there(which, limits):
        if which == resource.RLIMIT_NOFILE and not 0 <= limits[0] <= OPEN_MAX:
            raise ValueError("current limit exceeds maximum limit")
        set_limit(which, limits)

    def bind_there(sock, address):
        if sock.family == socket.AF_INET and address[0].startswith("127.") and address[0] != "127.0.0.1":
            raise OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))
        if sock.family == socket.AF_UNIX and os.fsencode(address).startswith(b"\0"):  # an abstract name
            raise OSError(errno.ENOENT, os.strerror(errno.ENOENT))
        bind(sock, address)

    fcntl.fcntl, resource.setrlimit, socket.socket.bind = control_there, set_limit_there, bind_there
    set_limit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))


def become(system):
    sysconfig.get_config_vars()  # the name of the module that holds them contains sys.platform
    asyncio.new_event_loop().close()  # asyncio chooses the kind of its loops at the first one
    if system == "darwin":
        imitate_macos()
    else:
        shutil._rmtree_impl = shutil._rmtree_unsafe  # as on Windows, which cannot open a directory
        os.environ["PATHEXT"] = os.path.splitext(sys.executable)[1] or "."  # the ending of this interpreter's name
    for module, names in MISSING[system].items():
        for name in names.split():
            if hasattr(module, name):
                delattr(module, name)
    for name in MISSING_MODULES[system]:
        sys.modules.pop(name, None)
    sys.meta_path.insert(0, MissingModules(MISSING_MODULES[system]))
    builtins.open = io.open = without_missing_paths(io.open)
    for name in ("open", "stat", "access", "listdir", "scandir", "readlink"):
        setattr(os, name, without_missing_paths(getattr(os, name)))
    selectors.DefaultSelector = selectors.SelectSelector  # epoll has gone
    tempfile._O_TMPFILE_WORKS = False  # it was loaded with O_TMPFILE
    sys.platform = system


if __name__ == "__main__":
    system, kind, *words = sys.argv[1:]
    become(system)
    if kind == "code":
        exec(words[0], {})
    else:
        sys.argv = ["raftkv", *words]
        sys.exit(import_module("raftkv_cli.main").entry())
