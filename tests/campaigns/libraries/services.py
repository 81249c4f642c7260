"""The campaign's own environment, and the services that its libraries talk to. All listen on loopback."""

import getpass
import json
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from tests.rigs.workers import ROOT, until

ENVIRONMENT = ROOT / ".venv-compat" / "libraries"
MYSQL = ROOT / ".venv-compat" / "mysql"
#: One body that OpenAI's and Anthropic's clients both accept.
_REPLY = {
    "id": "reply-1",
    "object": "chat.completion",
    "type": "message",
    "role": "assistant",
    "created": 0,
    "model": "gpt-4o-mini",
    "content": [{"type": "text", "text": "hello"}],
    "choices": [{"index": 0, "finish_reason": "stop", "message": {"role": "assistant", "content": "hello"}}],
    "usage": {"prompt_tokens": 3, "completion_tokens": 4, "total_tokens": 7, "input_tokens": 3, "output_tokens": 4},
}


def install() -> None:
    """Install the newest release of each library, and a MySQL server from conda-forge."""
    subprocess.run([ROOT / ".ci" / "make_venv", ENVIRONMENT], env=os.environ | {"PYTHON": sys.executable}, check=True)
    pip = [ENVIRONMENT / "bin" / "python", "-m", "pip", "--disable-pip-version-check", "install", "--quiet"]
    requirements = Path(__file__).with_name("requirements.txt")
    subprocess.run([*pip, "--no-compile", "--editable", ROOT, "--requirement", requirements], check=True)
    if not (MYSQL / "bin" / "mysqld").exists():
        subprocess.run(["micromamba", "create", "-qy", "-p", MYSQL, "-c", "conda-forge", "mysql-server"], check=True)


class _Api(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = b"" if self.command == "PUT" else json.dumps(_REPLY).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_POST = do_PUT = do_GET

    def log_message(self, format: str, *args: object) -> None:
        """Log nothing."""


@contextmanager
def running_api() -> Iterator[dict[str, str]]:
    """Run a mock of every HTTP service. Yield the variables that keep the libraries from contacting any other."""
    with ThreadingHTTPServer(("127.0.0.1", 0), _Api) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        urls = ("API_URL", "OPENAI_BASE_URL", "ANTHROPIC_BASE_URL", "AWS_ENDPOINT_URL", "http_proxy", "https_proxy")
        keys = ("OPENAI_API_KEY", "ANTHROPIC_API_KEY", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
        flags = ("AWS_EC2_METADATA_DISABLED", "LITELLM_LOCAL_MODEL_COST_MAP", "HF_HUB_OFFLINE")
        others = {"no_proxy": "127.0.0.1", "LANGSMITH_TRACING": "false", "AWS_DEFAULT_REGION": "us-east-1"}
        try:
            yield dict.fromkeys(urls, url) | dict.fromkeys(keys, "dummy") | dict.fromkeys(flags, "true") | others
        finally:
            server.shutdown()


@contextmanager
def running_mysql(folder: Path) -> Iterator[dict[str, str]]:
    """Run an empty MySQL server, and yield the variable with its URL."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = free.getsockname()
    command = [MYSQL / "bin" / "mysqld", "--no-defaults", f"--datadir={folder}/mysql", f"--user={getpass.getuser()}"]
    command.append(f"--log-error={folder}/mysql.log")
    subprocess.run([*command, "--initialize-insecure"], check=True)
    network = ["--bind-address=127.0.0.1", f"--port={address[1]}", "--mysqlx=OFF", f"--socket={folder}/mysql.sock"]

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(address) == 0

    with subprocess.Popen([*command, *network]) as process:
        try:
            until(is_listening, 120)
            yield {"MYSQL_URL": f"mysql+pymysql://root@127.0.0.1:{address[1]}"}
        finally:
            process.kill()
