"""An app whose import takes the port that the console or Flower is about to bind, once for each."""

import os
import socket
import sys
from contextlib import suppress
from pathlib import Path

from tests.dev.devapp import app as app

rival = socket.socket()
rival.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
for name in {"console", "flower"}.intersection(sys.argv):
    ports = [int(word.removeprefix("--port=")) for word in sys.argv if word.startswith("--port=")]
    if ports and not (taken := Path(os.environ["RIVAL_FOLDER"], f"{name}.taken")).exists():
        taken.touch()
        with suppress(OSError):  # another test has it
            rival.bind(("127.0.0.1", ports[0]))
            rival.listen()
