"""The admin calls for an installation."""

from compare.servers import call
from harness.broker import Broker

from .draw import Application, Installation


def policies(it: Application) -> dict[str, object]:
    """The bodies by their routes."""
    bodies: list[tuple[int, str, object]] = [
        (it.publish_rate, "publishRate", {"publishThrottlingRateInMsg": it.publish_rate, "publishThrottlingRateInByte": -1}),
        (it.dispatch_rate, "subscriptionDispatchRate",
         {"dispatchThrottlingRateInMsg": it.dispatch_rate, "dispatchThrottlingRateInByte": -1, "ratePeriodInSecond": 1}),
        (it.holding_quota, "backlogQuota", {"limitSize": it.holding_quota, "policy": "producer_request_hold"}),
        (it.evicting_quota, "backlogQuota", {"limitSize": it.evicting_quota, "policy": "consumer_backlog_eviction"}),
        (it.retention_mib, "retention", {"retentionTimeInMinutes": 60, "retentionSizeInMB": it.retention_mib}),
        # Without it, readers skip what the subscriptions have acknowledged.
        (it.readers, "retention", {"retentionTimeInMinutes": -1, "retentionSizeInMB": -1}),
        (it.ttl_seconds, "messageTTL", it.ttl_seconds),
    ]
    return {route: body for value, route, body in bodies if value}


def furnish(broker: Broker, installation: Installation) -> None:
    """The shared tenant exists already."""
    for tenant in sorted({it.tenant for it in installation.applications} - {installation.shared_tenant}):
        call(broker, "PUT", f"tenants/{tenant}", {"allowedClusters": ["standalone"]})
    for offender in installation.offenders:
        call(broker, "PUT", f"namespaces/{installation.shared_tenant}/{offender.name}")
    for it in installation.applications:
        call(broker, "PUT", f"namespaces/{it.namespace}")
        for route, body in policies(it).items():
            call(broker, "POST", f"namespaces/{it.namespace}/{route}", body)
        for number in range(it.topics if it.partitions else 0):
            call(broker, "PUT", f"persistent/{it.namespace}/t{number}/partitions", it.partitions)


def lift_rate(broker: Broker, it: Application, route: str) -> None:
    call(broker, "DELETE", f"namespaces/{it.namespace}/{route}")
