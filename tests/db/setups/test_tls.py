"""The harness's own connections trust the authorities that asyncpg's do, and no others."""

import datetime
import ipaddress
import select
import socket
import ssl
from contextlib import closing, suppress

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.db.setups.deployment import Shop, change_url, count, create_accounts
from tests.rigs.proxy import Proxy
from tests.rigs.workers import until

TRUE = "connect_args['ssl'] = True"
CONTEXT = "import ssl; connect_args['ssl'] = ssl.create_default_context(cafile='{}')"


def write_certificate(path):
    """Write a self-signed authority for 127.0.0.1, with its key beside it."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, path.stem)])
    now, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1)
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number(), now - day, now + day)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))]), critical=False)
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    path.write_bytes(certificate.public_bytes(pem))
    path.with_suffix(".key").write_bytes(
        key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )
    return path


class TlsProxy(Proxy):
    """Requires TLS in front of the embedded server, which has none."""

    def __init__(self, url, certificate):
        self.certificate = str(certificate)
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._context.load_cert_chain(certificate, certificate.with_suffix(".key"))
        super().__init__(url)

    def _serve(self, plain):
        with plain, suppress(OSError), socket.create_connection(self._target) as server:
            plain.recv(8)  # SSLRequest
            plain.sendall(b"S")
            with self._context.wrap_socket(plain, server_side=True) as client:
                while True:
                    source = select.select([client, server], [], [])[0][0]
                    if not (data := source.recv(1 << 20)):
                        return
                    (server if source is client else client).sendall(data)


@pytest.fixture
def server(database, tmp_path):
    with closing(TlsProxy(database, write_certificate(tmp_path / "trusted.crt"))) as proxy:
        yield proxy


@pytest.fixture
def stranger(tmp_path):
    return str(write_certificate(tmp_path / "stranger.crt"))


def test_jobs_and_tracked_tasks_work_with_a_verifying_context(server, database, tmp_path):
    create_accounts(database)
    shop = Shop("asyncpg", server.url, tmp_path, CONTEXT.format(server.certificate))
    shop.send("credit.delay(7); plain.delay('refused')")

    with shop.worker():
        until(lambda: count(database, "accounts WHERE points = 1") and count(database, "core.dead_letters"))


def test_ssl_true_trusts_the_default_file(server, tmp_path):
    Shop("asyncpg", server.url, tmp_path, TRUE, SSL_CERT_FILE=server.certificate).run("migrate")


@pytest.mark.parametrize("setup", [TRUE, CONTEXT], ids=["true", "context"])
def test_untrusted_server_is_refused(setup, server, stranger, tmp_path):
    shop = Shop("asyncpg", server.url, tmp_path, setup.format(stranger), SSL_CERT_FILE=stranger)

    assert "certificate verify failed" in shop.run("migrate", code=1).stderr


def test_host_name_is_verified_unless_the_context_says_otherwise(server, tmp_path):
    url, setup = change_url(server.url, host="localhost"), CONTEXT.format(server.certificate)

    assert "does not match host name" in Shop("asyncpg", url, tmp_path, setup).run("migrate", code=1).stderr
    Shop("asyncpg", url, tmp_path, f"{setup}; connect_args['ssl'].check_hostname = False").run("migrate")


def test_roots_of_libpq_win(server, tmp_path):
    (tmp_path / ".postgresql").mkdir()
    write_certificate(tmp_path / ".postgresql/root.crt")
    shop = Shop("asyncpg", server.url, tmp_path, CONTEXT.format(server.certificate))

    assert "certificate verify failed" in shop.run("migrate", code=1).stderr


def test_unreadable_authorities_name_a_remedy_that_works(server, tmp_path):
    setup = CONTEXT.replace("cafile", "capath").format(tmp_path)

    assert "Set PGSSLROOTCERT" in Shop("asyncpg", server.url, tmp_path, setup).run("migrate", code=1).stderr
    Shop("asyncpg", server.url, tmp_path, setup, PGSSLROOTCERT=server.certificate).run("migrate")
