"""Decompress message bodies up to a size limit."""

import bz2
import lzma
import zlib
from collections.abc import Callable
from typing import Any

from kombu import compression as kombu_compression

#: The default limit in bytes. `Runtime` sets it from `harness_max_decoded_bytes`. It is process-wide because kombu
#: builds messages without a reference to the app.
max_decoded_bytes = 128 * 1024 * 1024
_LZMA_MEMORY = 128 * 1024 * 1024
#: A body is a decompression bomb if it exceeds both: parsed JSON takes up to 80 bytes of memory per value.
_MAX_RATIO = 200
_MAX_VALUES = 16 * 1024 * 1024


class TooLarge(ValueError):
    """A compressed body expands beyond the limit."""


def unpack(body: bytes, compression: str, limit: int | None = None) -> bytes:
    """Decompress `body`, whose format is named by kombu's `compression` header.

    Built-in formats stop at `limit` bytes. The output of a decoder that the application registered with kombu can only
    be checked afterwards.

    Raises:
        TooLarge: The result exceeds the limit, or a tiny body expands to millions of values.
        Exception: The decoder's own error for a corrupt body.
    """
    limit = limit or max_decoded_bytes
    unpacked = _decompress(body, compression, limit)
    if len(unpacked) > _MAX_RATIO * len(body):
        values = sum(map(unpacked.count, b",[{"))
        if values > max(_MAX_VALUES, limit // 8):
            raise TooLarge(
                f"{len(body)} bytes of {compression} expand to about {values} values. To accept such messages, "
                f"set harness_max_decoded_bytes to at least {8 * values}."
            )
    return unpacked


def _decompress(body: bytes, compression: str, limit: int) -> bytes:
    decoder = kombu_compression.get_decoder(compression)
    make_stream = _streams().get(decoder)
    if make_stream is None:
        unpacked: bytes = decoder(body)
        if len(unpacked) > limit:
            raise _too_large(len(body), compression, limit)
        return unpacked
    parts: list[bytes] = []
    remaining = limit
    while body:
        stream = make_stream()
        part = stream.decompress(body, remaining + 1)
        remaining -= len(part)
        if remaining < 0:
            raise _too_large(len(body), compression, limit)
        if not stream.eof:
            raise ValueError(f"the compressed body is truncated ({compression})")
        parts.append(part)
        # Streams may be concatenated, but kombu's zlib decoder reads only the first.
        body = b"" if decoder is zlib.decompress else stream.unused_data
    return b"".join(parts)


def _too_large(size: int, compression: str, limit: int) -> TooLarge:
    return TooLarge(f"{size} bytes of {compression} expand to more than {limit} (harness_max_decoded_bytes)")


def _streams() -> dict[Any, Callable[[], Any]]:
    """Map kombu's decoders to their incremental equivalents."""
    streams: dict[Any, Callable[[], Any]] = {
        zlib.decompress: zlib.decompressobj,
        bz2.decompress: bz2.BZ2Decompressor,
        lzma.decompress: lambda: lzma.LZMADecompressor(memlimit=_LZMA_MEMORY),
    }
    if (zstd := getattr(kombu_compression, "zstd", None)) is not None:
        streams[zstd.decompress] = zstd.ZstdDecompressor
    if (brotli := getattr(kombu_compression, "brotli", None)) is not None:
        streams[brotli.decompress] = lambda: _Brotli(brotli)
    return streams


class _Brotli:
    """Adapt brotli's decompressor to the interface of the standard library's."""

    unused_data = b""

    def __init__(self, brotli: Any) -> None:
        self._stream = brotli.Decompressor()
        self._error = brotli.error

    def decompress(self, body: bytes, max_length: int) -> bytes:
        try:
            return bytes(self._stream.process(body, output_buffer_limit=max_length))
        except self._error as error:
            raise ValueError(f"invalid brotli data: {error}") from error
        except TypeError as error:
            raise ValueError("brotli 1.2 or newer is needed to limit the size of a decompressed body") from error

    @property
    def eof(self) -> bool:
        return bool(self._stream.is_finished())
