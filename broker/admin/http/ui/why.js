// The same diagnosis as `vela why`.

import { abortButton } from "./actions.js";
import { field } from "./dialog.js";
import { h } from "./dom.js";
import { count } from "./format.js";
import { diagnose } from "./session.js";
import { allClear, card, empty, findings, heading, href, oncePerTopic } from "./widgets.js";

const FILTERS = { producer: "Producer", consumer: "Consumer", subscription: "Subscription", topic: "Topic" };

export function why({ tenant, ...filter }) {
  const onsubmit = (event) => {
    event.preventDefault();
    const typed = [...new FormData(event.target)].map(([name, value]) => [name, value.trim()]);
    location.hash = href("why", { tenant, ...Object.fromEntries(typed) });
  };
  // The key replaces what was typed when the address changes, and only then.
  const form = () => h("form.card.filters", { onsubmit, "data-key": href("why", filter) },
    Object.entries(FILTERS).map(([name, label]) =>
      field(label, { name, value: filter[name], required: false, placeholder: "any", "data-key": name })),
    h("button.primary", { "data-key": "explain" }, "Explain"));
  return {
    title: "Why",
    load: (signal) => diagnose(tenant, filter, signal).catch((error) => {
      if (error.status === 404 || error.status === 412) return { refusal: error.message };
      throw error;
    }),
    draw: ({ refusal, findings: list, omitted }) => [
      heading("Why is it waiting?", "Name a client or a topic, or leave the fields empty for everything that waits."),
      form(),
      card("Findings", omitted > 0 && h("span.note", null, `${count(omitted)} more are not shown`),
        refusal ? empty(refusal) : list.length ? findings(oncePerTopic(list), { action: abortButton }) : allClear()),
    ],
  };
}
