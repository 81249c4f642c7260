"""Job transactions on Django's connection. Imported only by applications that use Django."""
