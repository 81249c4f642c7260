"""Job transactions on a SQLAlchemy engine: the harness's own or the application's."""
