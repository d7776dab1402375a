// One topic, partitioned or not: its heading, and the part that the address names.

import { addPartitions, createSubscription, deleteTopic, unload } from "./actions.js";
import { get, topicPath } from "./api.js";
import { h } from "./dom.js";
import { parseTopic, plural } from "./format.js";
import { messages } from "./messages.js";
import { permissions } from "./permissions.js";
import { policies } from "./policies.js";
import { publish } from "./publish.js";
import { scalableTopic } from "./scalable.js";
import { scheduled } from "./scheduled.js";
import { schemas } from "./schemas.js";
import { administers } from "./session.js";
import { traffic } from "./traffic.js";
import { heading, href, name, tabs } from "./widgets.js";

export function topic(parameters, redraw) {
  /** The parts of the name, and once it is loaded the number of `partitions`. */
  const topic = parseTopic(parameters.name ?? "");
  if (topic.scalable) return scalableTopic(topic, parameters, redraw);
  const { full, local, base, namespace } = topic;
  const [stored, isAdmin] = [topic.domain === "persistent", administers(topic.tenant)];
  const parts = {
    Overview: () => traffic(topic, parameters, redraw),
    Messages: stored && (() => messages(topic, parameters, redraw)),
    Scheduled: stored && (() => scheduled(topic, parameters)),
    Schema: () => schemas(topic, parameters),
    Policies: isAdmin && (() => policies("topic", full)),
    Permissions: isAdmin && (() => permissions("topic", full)),
  };
  const labels = Object.keys(parts).filter((label) => parts[label]);
  const current = labels.find((label) => label.toLowerCase() === parameters.tab) ?? labels[0];
  const part = parts[current]();
  const address = (label) => href("topic", { name: full, tab: label !== labels[0] && label.toLowerCase() });

  async function load(signal) {
    const { partitions = 0, missing } = await get(`${topicPath(full)}/partitions`, {}, signal).catch((error) => {
      if (error.status !== 404) throw error;
      return { missing: error };
    });
    Object.assign(topic, { partitions, isMissing: Boolean(missing) });
    const data = await part.load(signal);
    // A schema may be uploaded before its topic exists. The other parts would show defaults as if it did.
    if (missing && current !== labels[0] && !data?.versions?.length) throw missing;
    return data;
  }

  const link = (view, name, text) => h("a", { href: href(view, { name }) }, text);
  const note = ({ place }) => [
    h("span", null, `${topic.domain}://`, isAdmin ? link("namespace", namespace, namespace) : namespace, "/",
      base === full ? local : [link("topic", base, parseTopic(base).local), full.slice(base.length)]),
    topic.partitions > 0 && ` · ${plural(topic.partitions, "partition")}`,
    place?.shard >= 0 && ` · shard ${place.shard}`,
    place?.broker !== undefined && ` on ${place.broker ?? "no live broker"}`,
  ];
  const draw = (data) => [
    heading(name(local), note(data),
      h("button.change.primary", { onclick: () => publish(topic) }, "Publish a message"),
      stored && h("button.change", { onclick: () => createSubscription(topic) }, "Create subscription"),
      isAdmin && [
        topic.partitions > 0 && h("button.change", { onclick: () => addPartitions(topic) }, "Add partitions"),
        h("button.change", { onclick: () => unload(topic) }, "Unload"),
        // A partition is deleted with its topic.
        base === full && h("button.change", { onclick: () => deleteTopic(topic) }, "Delete topic"),
      ]),
    tabs(labels.map((label) => [label, address(label)]), current),
    part.draw(data),
  ];
  return { ...part, title: local, load, draw };
}
