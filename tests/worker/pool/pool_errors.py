"""Worker module (`-I`) that raises before the handler is reached. The second error hits the failure's recording."""

from sqlalchemy.exc import TimeoutError

from harness.worker.pool import child

ERRORS = {"timeout": [TimeoutError()], "bug": [KeyError()], "exit": [SystemExit()], "twice": [KeyError(), KeyError()]}


def failing(received, *args, build=child.build_delivery):
    if errors := ERRORS[received.header("id")]:
        raise errors.pop()
    return build(received, *args)


child.build_delivery = failing
