"""`harness console` as a process: its sign-in link and startup errors."""

from __future__ import annotations

import os
import re
import socket
import urllib.request
from http.cookiejar import CookieJar
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from tests.rigs.forked import Forked, celery
from tests.rigs.workers import until

APP = """
from celery import Celery
from harness import Harness
app = Celery("billing", broker="memory://", set_as_current=False)
harness = Harness(app, sentry=False)
"""


@pytest.mark.process
def test_console_prints_login_link_and_stops_on_signal(
    database: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "shop.py").write_text(APP)
    monkeypatch.setenv("HARNESS_DATABASE_URL", database)
    words = ["-A", "shop", "harness", "console", "--port", "0"]
    refused = celery([*words, "--host", "0.0.0.0"], os.environ, tmp_path)
    assert refused.returncode == 1
    assert "No sign-in method for 0.0.0.0" in refused.stderr

    output, errors = tmp_path / "output", tmp_path / "errors"
    process = Forked(words, tmp_path, os.environ, output, errors)
    try:
        found = until(lambda: re.search(r"sign in once with (\S+)\n", errors.read_text()), 60, "the link")
        assert "console of service 'billing' at http://127.0.0.1:" in errors.read_text()
        # An incomplete request does not block other clients.
        address = urlsplit(found[1])
        slow = [socket.create_connection((address.hostname, address.port), 30) for _ in range(60)]
        for each in slow:
            each.sendall(b"POST /sign-in HTTP/1.1\r\nHost: localhost\r\nContent-Length: 100\r\n\r\ntok")
        jar = CookieJar()
        opener = urllib.request.build_opener(urllib.request.HTTPCookieProcessor(jar))
        with opener.open(found[1], timeout=30) as overview:
            assert b"<h1" in overview.read()
        for each in slow:
            each.close()
        assert [cookie.has_nonstandard_attr("HttpOnly") for cookie in jar] == [True]
        process.terminate()
        assert process.wait(30) == 0
    finally:
        process.kill()
    assert (output.read_text() + errors.read_text()).count(found[1].rpartition("=")[2]) == 1
