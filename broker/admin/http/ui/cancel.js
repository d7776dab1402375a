// Cancels a scheduled message for one subscription.

import { change, strong } from "./actions.js";
import { subscriptionPath } from "./api.js";
import { confirm } from "./dialog.js";
import { plural, time } from "./format.js";
import { rowButton } from "./widgets.js";

function cancel(subscription, { topic, id, deliverAt, batchSize }) {
  const messages = plural(batchSize ?? 1, "message");
  return confirm({
    title: "Cancel scheduled message",
    text: ["Subscription ", strong(subscription), ` will not receive ${messages} (entry `, strong(id), "), unless it has it by now. ",
      `It is due at ${time(deliverAt)}. Other subscriptions keep it.`],
    verb: "Do not deliver",
    danger: true,
    run() {
      const [ledgerId, entryId] = id.split(":");
      const path = `${subscriptionPath(topic, subscription)}/skipByMessageIds`;
      return change("POST", path, [{ ledgerId, entryId }], `Cancelled ${messages} (${id})`);
    },
  });
}

export const cancelButton = (subscription, row) => rowButton("Cancel", row.id, () => cancel(subscription, row));
