"""Keep the temporary files of child processes out of the system's temporary directory."""

import atexit
import os
import shutil
import tempfile
from functools import cache


@cache
def redirect_child_tempdir() -> None:
    """Point TMPDIR at a directory that is removed when this process exits.

    Killed workers cannot clean up after themselves. This process keeps the directory that `tempfile` has already
    cached, so the logs of a failed run survive.
    """
    folder, owner = tempfile.mkdtemp(prefix="harness-"), os.getpid()
    os.chmod(folder, 0o1777)  # Servers that root starts run as another user.
    os.environ["TMPDIR"] = folder

    @atexit.register
    def remove() -> None:
        if os.getpid() == owner:
            shutil.rmtree(folder, ignore_errors=True)
