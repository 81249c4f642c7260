"""A receiver is healthy only while each of its subscriptions is."""

from types import SimpleNamespace

from harness.features.sources import receiver


def test_working_subscription_does_not_hide_a_stuck_one(monkeypatch):
    clock, pulses = SimpleNamespace(now=0.0, monotonic=lambda: clock.now), []
    monkeypatch.setattr(receiver, "time", clock)
    pulse = receiver.JointPulse(pulses.append, 2)
    pulse(0, True)
    clock.now += receiver.STUCK_AFTER
    pulse(0, True)
    pulse(1, False)
    pulse(1, True)
    assert pulses == [True, False, False, True]
