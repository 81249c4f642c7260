"""The connection arguments that each form of URL produces."""

import pytest

from harness.db.database import Database


@pytest.mark.parametrize("scheme", ["postgres", "postgresql+psycopg"])
@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("a:1,b/shop", {"host": "a,b", "port": "1,5432"}),
        ("[::1]:1,[::2]:2/shop", {"host": "::1,::2", "port": "1,2"}),
        ("a,b/shop?port=6432", {"host": "a,b", "port": "6432,6432"}),
        ("/shop?host=a,b&port=6432", {"host": "a,b", "port": "6432,6432"}),
        ("%2Frun%2Fpg/shop", {"host": "/run/pg", "port": None}),
        ("me@%2Frun:1,b:2/shop", {"user": "me", "host": "/run,b", "port": "1,2"}),
        ("me:x,y/z@a/shop", {"password": "x,y/z", "host": "a"}),
        ("me:x,y/z@a,b/shop", {"password": "x,y/z", "host": "a,b"}),
    ],
)
def test_url_reaches_the_driver(scheme, url, expected):
    engine = Database(f"{scheme}://{url}").engine
    _, arguments = engine.dialect.create_connect_args(engine.url)
    assert arguments["dbname"] == "shop"
    assert {name: arguments.get(name) for name in expected} == expected
