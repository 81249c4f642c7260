"""A module of the application that django_cases.py imports lazily."""


def read_state(order):
    return order.state
