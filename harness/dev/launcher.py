"""Script that execs a program so that it dies with its parent.

It replaces `preexec_fn`, which is unsafe in a process with threads. It also drops privileges itself, because the target
user may be unable to read this interpreter.

Usage: launcher.py PARENT_PID DEATH_SIGNAL UID GID FOLDER -- PROGRAM [ARGUMENT ...]

Pass "-" as UID and GID to keep the current user.
"""

import ctypes
import os
import signal
import sys

PR_SET_PDEATHSIG = 1
#: File descriptor for the working folder, whose path the target user may be unable to traverse.
HERE = 20


def main(parent: str, death_signal: str, uid: str, gid: str, folder: str, _: str, *command: str) -> None:
    """Change folder and user, set the parent-death signal, and exec the program."""
    for number in (signal.SIGPIPE, signal.SIGXFSZ, signal.SIGINT):
        signal.signal(number, signal.SIG_DFL)  # Python (or a shell's &) set these to be ignored; exec would keep that
    os.umask(0o077)
    os.chdir(folder)  # before setuid: the new user may not have access to the parent folders
    if uid != "-":
        os.dup2(os.open(".", os.O_RDONLY), HERE)
        os.setgroups([])
        os.setgid(int(gid))
        os.setuid(int(uid))
    if sys.platform == "linux":
        # setuid clears the parent-death signal; exec preserves it.
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, int(death_signal))
        if os.getppid() != int(parent):  # the parent died before prctl took effect
            sys.exit(1)
    os.execv(command[0], command)


if __name__ == "__main__":
    main(*sys.argv[1:])
