"""A job, and an argument that only a worker's main process can unpickle."""

from billiard import current_process

from tests.rigs.apps.shop import load


class MainOnly:
    def __getstate__(self):
        return "state"

    def __setstate__(self, state):
        if current_process().name != "MainProcess":
            raise RuntimeError("not in a pool process")


def define(shop):
    @shop.harness.job(name="take", shared=False)
    def take(value): ...


app = load(define)
