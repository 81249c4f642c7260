"""`Harness` accepts a proxy of the app, which is all that some Flask extensions hand out."""

from contextlib import closing

import pytest
from celery import Celery
from celery.local import PromiseProxy, Proxy

from harness import Harness
from harness.core.errors import ConfigError


@pytest.mark.parametrize("proxy", [Proxy, PromiseProxy, lambda get: Proxy(lambda: Proxy(get))])
def test_harness_belongs_to_the_app_behind_a_proxy(proxy):
    app = Celery("shop", broker="memory://", set_as_current=False)
    with closing(Harness(proxy(lambda: app), database_url="postgresql://127.0.0.1:1/shop", track=["*"])) as harness:
        assert harness.app is app
        assert Harness.of(app) is harness
        assert "harness.prune" in app.conf.beat_schedule
        with pytest.raises(ConfigError, match="already has a Harness"):
            Harness(proxy(lambda: app))
