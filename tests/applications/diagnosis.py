"""The rule for `vela why`: it names a stuck or refused client with the right cause in time, and never a healthy one."""

import math
from collections.abc import Iterator, Mapping

from .history import Diagnosis, Finding, History
from .model import MISFIT, TROUBLES, Application

#: A stuck or refused client must be named within so many seconds without faults.
NAMED_SECONDS = 30
#: The broker reports a message that has been unacknowledged for 5 s. The rest allows for the clocks.
WAITED_SECONDS = 4.5
#: An acknowledgment may need so long to reach the broker.
ACK_SECONDS = 3
#: The reasons that blame a consumer, with their states.
BLAMING = {
    ("awaiting-acks", "waiting"), ("awaiting-acks", "slowed"), ("awaiting-acks", "stopped"), ("no-permits", "stopped"),
    ("consumer-unacked", "stopped"),
}
#: A client that reconnects can meet its own earlier connection, and its library hides that refusal.
OF_RECONNECTS = ("refused-busy", "refused-fenced")


def is_refusal(finding: Finding) -> bool:
    return finding.reason.startswith("refused-") or finding.reason in ("unauthorized", "backlog-quota")


def names_misfit(app: Application, diagnosis: Diagnosis) -> bool:
    return app.trouble is not None and any(
        (it.topic, it.client, it.reason) == (app.trouble_topic, MISFIT, TROUBLES[app.trouble.kind]) and it.state != "slowed"
        for it in diagnosis.findings)


def owes(sent_at: Mapping[str, float], settled_at: Mapping[str, float], diagnosis: Diagnosis) -> bool:
    """Whether a message was old enough to be reported, and its last acknowledgment may not have arrived."""
    return any(at < diagnosis.answered_at - WAITED_SECONDS and settled_at.get(name, math.inf) > diagnosis.asked_at - ACK_SECONDS
               for name, at in sent_at.items())


def is_true_beside_misfit(history: History, finding: Finding, diagnosis: Diagnosis) -> bool:
    course = history.trouble
    if is_refusal(finding):
        return diagnosis.asked_at < course.cured_at if finding.client == MISFIT else finding.reason in OF_RECONNECTS
    return owes(course.sent_at, course.settled_at[finding.subscription], diagnosis)


def is_true(app: Application, history: History, finding: Finding, diagnosis: Diagnosis) -> bool:
    """Whether the history allows a finding that blames a client."""
    if finding.topic == app.trouble_topic:
        return is_true_beside_misfit(history, finding, diagnosis)
    if is_refusal(finding):
        # A refused message is an event, and stays listed. At the end, every client has been admitted.
        is_event = finding.state == "waiting" and app.has("transactions")
        return is_event or (not diagnosis.is_last and (finding.reason in OF_RECONNECTS or history.failed_opens > 0))
    seen = history.subscriptions.get(finding.subscription)
    # The reader of dead letters acknowledges nothing, and some libraries leave messages in the backlog.
    if seen is None or seen.backlog != 0:
        return True
    return owes({name: sent.at for name, sent in history.sent.items()}, seen.settled_at, diagnosis)


def violations(app: Application, history: History) -> Iterator[str]:
    if history.stalls:
        return
    if app.trouble and history.trouble.due_at < math.inf:
        timely = [it for it in history.diagnoses if it.asked_at <= history.trouble.due_at]
        if not any(names_misfit(app, it) for it in timely):
            last = [it.sentence for it in (timely[-1].findings if timely else []) if it.topic == app.trouble_topic]
            yield f"{app.trouble} is not reported as {TROUBLES[app.trouble.kind]} within {NAMED_SECONDS} s, only {last}"
    for diagnosis in history.diagnoses:
        for it in diagnosis.findings:
            if (is_refusal(it) or (it.reason, it.state) in BLAMING) and not is_true(app, history, it, diagnosis):
                yield f"a healthy client is reported: {it.sentence}"
                return
