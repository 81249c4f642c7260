"""`harness leave` accounts for every row that `harness://` has stored, and revives none."""

import kombu

from harness.ops.access.identity import Identity
from harness.ops.admin import Admin


def test_revoked_tasks_are_dropped_and_other_messages_handed_over(site, broker_url):
    @site.harness.job(name="pay", shared=False)
    def pay(): ...

    kept = site.send("early", countdown=3600)
    revoked = [site.send("early", countdown=3600), site.send("early"), pay.apply_async(countdown=3600).id]
    site.app.control.revoke(revoked)
    site.send("harness.prune")
    site.connect("harness://", service="web").app.send_task("early")
    with site.app.connection() as connection:
        connection.Producer().publish({"document": 7}, routing_key="indexer")

    leaver = Admin(site.connect(broker_url), Identity.superuser("ann")).leaving
    found = leaver.count()
    assert (found.waiting_tasks, found.revoked_tasks, found.other_messages) == (1, 3, 1)
    assert (found.maintenance_tasks, found.rows_of_other_services) == (1, 1)
    with kombu.Connection(broker_url) as broker:
        channel = broker.default_channel
        if broker.transport.driver_type == "amqp":  # it would drop a message to a missing queue
            [error] = leaver.leave().rejected.values()
            assert "no route to the queue 'indexer'" in error
            kombu.Queue("indexer")(channel).declare()
            assert leaver.leave().other_messages == 1
        else:
            assert leaver.leave() == found
        assert kombu.Queue("indexer")(channel).get(no_ack=True).payload == {"document": 7}
        assert channel.basic_get("jobs", no_ack=True).headers["id"] == kept
        assert channel.basic_get("jobs", no_ack=True) is None
    assert site.state.sql("SELECT service FROM core.inbox") == [("web/outbox",)]
