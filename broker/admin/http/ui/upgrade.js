// The format of the stored data, and the button for `vela upgrade`.

import { change } from "./actions.js";
import { confirm } from "./dialog.js";
import { h } from "./dom.js";
import { sentence } from "./format.js";
import { card, facts } from "./widgets.js";

export function formatCard({ format, newest, canGoBack, obstacle }) {
  const button = canGoBack &&
    h("button.change", { onclick: () => upgrade(newest), disabled: Boolean(obstacle), "data-key": "upgrade" }, `Upgrade to format ${newest}`);
  return card("Stored data", button, h("div.body", null, facts([
    ["Format", String(format)],
    ["Going back", canGoBack ? `Possible, to any version that reads format ${format}` : "Not to a version of an earlier format"],
    ["Upgrade waits", Boolean(obstacle) && sentence(obstacle)],
  ])));
}

const upgrade = (newest) => confirm({
  title: `Upgrade to format ${newest}`,
  text: "Earlier versions of Vela can then no longer open the stored data. This cannot be undone. Clients stay connected.",
  verb: "Upgrade",
  danger: true,
  run: () => change("POST", "brokers/storage-format/upgrade", undefined, `Upgraded to format ${newest}`),
});
