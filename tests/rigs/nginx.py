"""A private nginx that authenticates the console's users, from the Debian package."""

from __future__ import annotations

import os
import shutil
import socket
from pathlib import Path
from typing import ClassVar

from harness.dev.process import ProcessTree, ServiceError
from harness.dev.server import Service

INSTALL_HINT = "nginx is not installed (apt-get install nginx)"
#: The only user, who is in the group `ops`.
LOGIN = ("kim", "dummy-password")

_CONFIG = """\
daemon off;
master_process off;
pid pid;
events {}
http {
    access_log off;
    client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp; uwsgi_temp_path temp; scgi_temp_path temp;
    server {
        listen 127.0.0.1:%(port)d;
        root .;
        proxy_set_header Host $http_host;
        proxy_set_header X-Forwarded-User $remote_user;
        proxy_set_header X-Forwarded-Groups ops;
        auth_basic console;
        auth_basic_user_file users;
        location / {
            if (-f $document_root/signed-out) { return 302 http://$http_host/login; }
            if (-f $document_root/losing) { rewrite ^ /losing$uri last; }
            proxy_pass %(upstream)s;
        }
        location /losing/ { proxy_pass %(upstream)s/; proxy_intercept_errors on; error_page 303 = /lost; }
        location = /lost { return 502; }
        location = /login { default_type text/html; return 200 "<h1>Sign in to the proxy</h1>"; }
    }
}
"""


def find_nginx() -> str | None:
    """Return the path of nginx, or None if it is not installed."""
    return shutil.which("nginx", path=f"{os.environ.get('PATH', '')}:/usr/sbin")


def nginx_missing() -> str | None:
    """Return how to install nginx, or None if it is installed."""
    return None if find_nginx() else INSTALL_HINT


class Nginx(Service):
    """A proxy with basic authentication in front of the URL `upstream`."""

    name: ClassVar[str] = "nginx"

    def __init__(self, folder: Path, upstream: str) -> None:
        super().__init__(folder)
        self.upstream = upstream

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    def set_mode(self, mode: str) -> None:
        """`signed-out` redirects to a sign-in page, `losing` answers a form with 502, and `working` ends both."""
        for name in ("signed-out", "losing"):
            (self.folder / name).unlink(missing_ok=True)
        (self.folder / mode).touch()

    def _launch(self) -> ProcessTree:
        if (program := find_nginx()) is None:
            raise ServiceError(INSTALL_HINT)
        (self.folder / "users").write_text(f"{LOGIN[0]}:{{PLAIN}}{LOGIN[1]}\n")
        (self.folder / "nginx.conf").write_text(_CONFIG % {"port": self.port, "upstream": self.upstream})
        command = [program, "-p", str(self.folder), "-c", "nginx.conf", "-e", "stderr"]
        return ProcessTree(command, folder=self.folder, log=self.log)

    def _is_ready(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0
