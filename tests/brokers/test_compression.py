"""Decompression matches kombu's, up to a size limit."""

import bz2
import lzma
import os
import random
import zlib
from pathlib import Path

import brotli
import pytest
from kombu import compression

from harness.brokers import compression as module
from harness.brokers.compression import TooLarge, unpack
from tests.rigs.forked import celery

FORMATS = {
    "application/x-gzip": zlib.compress,
    "zlib": zlib.compress,
    "application/x-bz2": bz2.compress,
    "xz": lzma.compress,
    "brotli": brotli.compress,
}
BODY = b'[[], {"x": "' + b"y" * 5000 + b'"}, {}]'


@pytest.mark.parametrize("name", FORMATS)
def test_unpack_reverses_kombu_compression(name: str) -> None:
    packed, kind = compression.compress(BODY, name)
    assert unpack(packed, name) == unpack(packed, kind) == BODY
    assert unpack(compression.compress(b"", name)[0], name) == b""


@pytest.mark.parametrize("name", FORMATS)
def test_size_limit_is_exact(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    packed = FORMATS[name](BODY)
    monkeypatch.setattr(module, "max_decoded_bytes", len(BODY) if "xz" not in name else 1 << 27)
    assert unpack(packed, name) == BODY
    if "xz" not in name:
        monkeypatch.setattr(module, "max_decoded_bytes", len(BODY) - 1)
        with pytest.raises(TooLarge, match=f"more than {len(BODY) - 1}"):
            unpack(packed, name)


@pytest.mark.parametrize("name", FORMATS)
def test_truncated_body_raises(name: str) -> None:
    with pytest.raises(ValueError, match="truncated"):
        unpack(FORMATS[name](BODY)[: -6 if name != "brotli" else -2], name)


def test_limit_applies_to_custom_decoder(monkeypatch: pytest.MonkeyPatch) -> None:
    compression.register(lambda body: body, lambda body: body * 2, "application/x-twice", aliases=["twice"])
    assert unpack(b"ab", "twice") == b"abab"
    monkeypatch.setattr(module, "max_decoded_bytes", 3)
    with pytest.raises(TooLarge):
        unpack(b"ab", "twice")


def test_concatenated_streams_are_decompressed() -> None:
    assert unpack(bz2.compress(b"a") + bz2.compress(b"b"), "bzip2") == b"ab"


def test_unknown_format_raises() -> None:
    with pytest.raises(KeyError):
        unpack(b"", "application/x-rar")


@pytest.mark.process
@pytest.mark.parametrize("name", FORMATS)
def test_decompression_bomb_uses_bounded_memory(name: str, tmp_path: Path) -> None:
    """Decompress in a separate process and measure its memory."""
    bound = 32 << 20
    code = f"""
import bz2, lzma, resource, zlib
import brotli
from harness.brokers.compression import TooLarge, unpack
zeros = bytes(1 << 20)
packer = {{"application/x-gzip": zlib.compressobj, "zlib": zlib.compressobj,
           "application/x-bz2": bz2.BZ2Compressor, "xz": lambda: lzma.LZMACompressor(preset=0),
           "brotli": lambda: brotli.Compressor(quality=1)}}[{name!r}]()
pack = getattr(packer, "compress", None) or packer.process
bomb = b"".join([*(pack(zeros) for _ in range(100)), (packer.finish if {name!r} == "brotli" else packer.flush)()])
used = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
try:
    unpack(bomb, {name!r}, {bound})
except TooLarge:
    print(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 - used)
"""
    (tmp_path / "bomb.py").write_text(code)
    run = celery(["bomb.py"], os.environ, tmp_path)
    assert run.returncode == 0, run.stderr
    assert int(run.stdout) < bound * 4  # full decompression would take six times the limit


@pytest.mark.parametrize(
    "item",
    [b"x", b",".join(b"%d" % (digit % 10) for digit in random.Random(1).randbytes(40_000))],
    ids=["string", "numbers"],
)
def test_large_body_is_accepted_by_default(item):
    body = item * (36_000_000 // len(item))
    assert len(unpack(zlib.compress(body, 1), "zlib")) == len(body)


def test_tiny_body_with_millions_of_values_needs_a_higher_limit():
    bomb = zlib.compress(b"[]," * 10_000_000)
    with pytest.raises(TooLarge, match="at least 160000000"):
        unpack(bomb, "zlib")
    assert len(unpack(bomb, "zlib", 160_000_000)) == 30_000_000
