"""Session classes that choose their own engine."""

from sqlalchemy.orm import Session


def route_to(engine, base=Session):
    return type("Routing", (base,), {"get_bind": lambda self, *args, **kwargs: engine})
