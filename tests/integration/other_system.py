"""Runs `raftkv` or Python code as on another system: without what Python's documentation marks as missing there.

python other_system.py win32|darwin raftkv WORDS...
python other_system.py win32|darwin code TEXT
"""

import asyncio
import builtins
import concurrent.futures.thread
import getpass
import http.client
import importlib.abc
import logging
import multiprocessing
import os
import platform
import random
import select
import selectors
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import time
import uuid
from importlib import import_module

USED = (asyncio, concurrent.futures.thread, getpass, http.client, logging, multiprocessing, platform, random, shutil)
USED += (ssl, subprocess, tempfile, uuid)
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
        "SCHED_OTHER pipe2 "
        "memfd_create eventfd pidfd_open getxattr splice copy_file_range RWF_DSYNC RWF_HIPRI O_DIRECT O_TMPFILE",
        signal: "sigwaitinfo sigtimedwait pidfd_send_signal",
        select: "epoll EPOLLIN",
        socket: "TCP_USER_TIMEOUT SOCK_CLOEXEC SOCK_NONBLOCK TCP_INFO AF_NETLINK AF_PACKET",
        time: "CLOCK_BOOTTIME CLOCK_TAI",
    },
}
MISSING_MODULES = {
    "win32": ("fcntl", "pwd", "grp", "resource", "termios", "tty", "pty", "syslog", "uvloop", "readline"),
    "darwin": (),
}


class MissingModules(importlib.abc.MetaPathFinder):
    def __init__(self, names):
        self.names = names

    def find_spec(self, name, path, target=None):
        if name in self.names:
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)


def become(system):
    for module, names in MISSING[system].items():
        for name in names.split():
            if hasattr(module, name):
                delattr(module, name)
    for name in MISSING_MODULES[system]:
        sys.modules.pop(name, None)
    sys.meta_path.insert(0, MissingModules(MISSING_MODULES[system]))
    open_file = builtins.open

    def open_there(path, *options, **more):
        if str(path).startswith(("/proc", "/sys")):
            raise FileNotFoundError(2, "No such file or directory", path)
        return open_file(path, *options, **more)

    builtins.open = open_there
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
