// The stored messages of a topic, with filters. The broker searches; nothing is consumed or acknowledged.

import { get, topicPath } from "./api.js";
import { entries } from "./backlog.js";
import { cancelButton } from "./cancel.js";
import { checkbox, field, menu, openDialog, toast } from "./dialog.js";
import { h, render } from "./dom.js";
import { bytes, count, parseTopic, plural, sentence, time } from "./format.js";
import { indent } from "./payload.js";
import { isDeadLetter, letterId, replayOneOf } from "./replay.js";
import { save } from "./save.js";
import { Search, fullId, wholeMessage } from "./search.js";
import { updates } from "./session.js";
import { card, empty, facts, href, table } from "./widgets.js";

/** A search goes on until it has found this many more messages. */
const PAGE = 50;
/** Characters of a value that a row has. */
const PREVIEW = 300;
/** Partitions that a menu lists. Beyond that the number is typed. */
const MENU_PARTITIONS = 256;
const TRANSACTIONS = { open: "Its transaction is still open.", aborted: "Its transaction was aborted, so no consumer gets it." };
const FILTERS = ["key", "property", "selector", "text", "from", "to", "partition", "subscription", "order", "scheduled", "late"];

export function messages(topic, parameters, redraw) {
  const filter = Object.fromEntries(FILTERS.map((name) => [name, parameters[name]?.trim() || undefined]));
  const isFiltered = FILTERS.some((name) => name !== "order" && filter[name]);
  /** The search, and the number of its rows that are drawn. */
  let search, shown;
  /** The ids of the dead letters that are ticked. */
  const chosen = new Set();

  async function load(signal) {
    // A change, such as a message published from here, does not end following.
    const fresh = search?.activity === "following" ? null : new Search(topic.full, filter, redraw);
    if (fresh) search?.stop();
    const [subscriptions] = await Promise.all([
      get(`${topicPath(topic.full)}/subscriptions`, {}, signal),
      fresh?.begin(signal),
    ]);
    signal.throwIfAborted();
    if (fresh) {
      search?.stop();
      [search, shown] = [fresh, PAGE];
      chosen.clear();
      if (search.next) search.proceed(PAGE);
    }
    return { subscriptions };
  }

  function stop() {
    search.stop();
    redraw();
  }

  function showMore() {
    shown = Math.min(shown, search.rows.length) + PAGE;
    if (search.activity === "following") redraw();
    else search.proceed(shown);
  }

  function tick(row) {
    const id = letterId(row);
    const onclick = (event) => {
      if (event.target.checked) chosen.add(id);
      else chosen.delete(id);
      redraw();
    };
    return isDeadLetter(row) &&
      h("input", { type: "checkbox", checked: chosen.has(id), onclick, "aria-label": `Choose ${fullId(row)}`, "data-key": id });
  }

  function replayButton(subscriptions) {
    const names = filter.subscription ? [filter.subscription] : subscriptions;
    async function onclick() {
      const isComplete = await replayOneOf(topic, names, chosen.size ? [...chosen] : undefined);
      // A replayed letter stays stored, so only the backlog shows which ones are left.
      if (isComplete === true) location.hash = address(topic, { ...filter, subscription: names[0] });
    }
    return h("button.change", { onclick, "data-key": "replay" }, chosen.size ? `Replay ${count(chosen.size)} chosen` : "Replay the whole backlog");
  }

  function toolbar({ rows, searched, entriesLeft, activity, arrived }, subscriptions) {
    const isLive = activity === "following";
    const listed = plural(rows.length, "message");
    return h("div.buttons", null,
      // A screen reader would never finish announcing a live count.
      h("span.note", { role: !isLive && "status" }, isLive
        ? [updates.paused ? "Paused" : [h("span.dot.ok"), " Live"], ` · ${count(arrived)} new · ${listed} kept`]
        : [activity && "Searching… ", listed, entriesLeft > 0 && " so far",
          ` · searched ${count(searched)} of ${entries(searched + entriesLeft)}`]),
      rows.some(isDeadLetter) && replayButton(subscriptions),
      search.canFollow && h("button", { onclick: isLive ? stop : () => search.follow(), "data-key": "follow" },
        isLive ? "Stop following" : "Follow"),
      h("button", { onclick: () => save((signal) => search.all(signal), topic.local), disabled: !rows.length, "data-key": "save" }, "Save"));
  }

  function draw({ subscriptions }) {
    const { rows, next, activity, problem, skipped } = search;
    const [isLive, isSearching] = [activity === "following", activity === "searching"];
    const none = isLive ? "Waiting for new messages…" : isFiltered ? "No message matches." : "No messages are stored.";
    const goesOn = next && !isLive;
    return [
      form(topic, filter, subscriptions, isFiltered),
      card("Messages", search.entriesLeft >= 0 && toolbar(search, subscriptions),
        search.mayBeAcknowledged && h("p.warning", null, "The subscription has acknowledged so many separate ranges or parts of batches ",
          "that the list may include acknowledged messages."),
        search.entriesLater > 0 && h("p.foot.note", null, `Left out: ${entries(search.entriesLater)} after those of this time range. `,
          "A message that arrived over a minute late may be among them. ",
          h("a", { href: address(topic, { ...filter, late: "on" }) }, "Search them too")),
        rows.some(isDeadLetter) && !filter.subscription && h("p.foot.note", null,
          "This list has all stored letters, also those that were replayed. To see only those that wait, choose a backlog under Among."),
        skipped > 0 && h("p.warning", null, `Messages came faster than the page reads them, so it left out ${entries(skipped)}.`),
        problem && h(isLive ? "p.warning" : "p.problem", null, problem),
        rows.length > 0 && h("div.messages", null, table(columns(topic, filter, tick), rows.slice(0, shown))),
        !rows.length && !goesOn && !problem && empty(none),
        (goesOn || rows.length > shown) &&
          empty(h("button", { onclick: isSearching ? stop : showMore, "data-key": "more" }, isSearching ? "Stop" : "Show more"))),
    ];
  }

  return { still: true, load, draw, close: () => search?.stop() };
}

const address = (topic, filter) => href("topic", { name: topic.full, tab: "messages", ...filter });

function form(topic, filter, subscriptions, isFiltered) {
  const onsubmit = (event) => {
    event.preventDefault();
    const values = Object.fromEntries(new FormData(event.target));
    for (const name of ["from", "to"]) values[name] &&= new Date(values[name]).toISOString();
    if (location.hash === address(topic, values)) dispatchEvent(new Event("changed"));
    else location.hash = address(topic, values);
  };
  const text = (label, name, more) =>
    field(label, { name, value: filter[name], required: false, "data-key": name, ...more });
  const date = (label, name) => text(label, name,
    { type: "datetime-local", step: 1, value: filter[name] && time(Date.parse(filter[name])).slice(0, -4) });
  const partitions = Array.from({ length: topic.partitions }, (_, index) => [`${index}`, `${index}`]);
  // The key replaces what was typed when the address changes, and only then.
  return h("form.card.filters.search", { onsubmit, "data-key": address(topic, filter), "aria-label": "Filters" },
    text("Key", "key", { placeholder: "any" }),
    text("Property", "property", { placeholder: "name=value" }),
    text("Selector", "selector", { placeholder: "region = 'eu' AND total > 10" }),
    text("Payload contains", "text", { placeholder: "text, case-sensitive" }),
    menu("Among", "subscription", [["", "All messages"],
      ...subscriptions.map((name) => [name, `Backlog of ${name}`])], filter.subscription),
    date("Published from", "from"),
    date("Published before", "to"),
    h("div.inline", null,
      menu("Order", "order", [["", "Newest first"], ["oldest", "Oldest first"]], filter.order),
      partitions.length > MENU_PARTITIONS
        ? text("Partition", "partition", { type: "number", min: 0, max: partitions.length - 1, placeholder: "all" })
        : partitions.length > 0 && menu("Partition", "partition", [["", "All"], ...partitions], filter.partition)),
    h("div.buttons", null,
      h("button.primary", { "data-key": "search" }, "Search"),
      isFiltered && h("a", { href: address(topic, {}) }, "Clear filters")),
    checkbox("Only scheduled messages that are not due yet", "scheduled", Boolean(filter.scheduled)));
}

const cut = (text) => (text.length > PREVIEW ? `${text.slice(0, PREVIEW)}…` : text);

/** The columns that identify a message and show its contents. */
export function contentColumns() {
  const open = (row) => h("button.link", { onclick: () => showMessage(row), "data-key": `${row.topic} ${fullId(row)}` }, fullId(row));
  const value = (row) => [
    h("div.value-text", null, h("code", null, cut(row.summary))),
    row.problem && h("p.note", null, sentence(row.problem)),
    row.transaction && h("p.note", null, TRANSACTIONS[row.transaction]),
    row.properties.slice(0, 6).map(([name, value]) => [h("span.tag", null, cut(`${name}=${value}`)), " "]),
  ];
  return [
    { label: "Message ID", text: true, cell: open },
    { label: "Key", text: true, cell: (row) => cut(row.keyText ?? "–") },
    { label: "Value", text: true, cell: value },
  ];
}

function columns(topic, { scheduled, subscription }, tick) {
  return [
    scheduled
      ? { label: "Deliver at", text: true, cell: (row) => time(row.deliverAt) }
      : { label: "Published", text: true, cell: (row) => [tick(row), row.publishTime === null ? "–" : time(row.publishTime)] },
    topic.partitions > 0 && { label: "Partition", cell: (row) => parseTopic(row.topic).partition },
    ...contentColumns(),
    scheduled && subscription
      ? { label: "Actions", cell: (row) => h("div.buttons", null, cancelButton(subscription, row)) }
      : { label: "Size", cell: (row) => bytes(row.size) },
  ].filter(Boolean);
}

/** Shows one message. A row has only the beginning of a long payload, so that is fetched again. */
async function showMessage(row) {
  const content = h("div.entry", null, details(row));
  const copy = () => navigator.clipboard.writeText(row.value ?? content.querySelector("pre").textContent)
    .then(() => toast(row.isCut ? "Copied the beginning of the value" : "Copied the value"), (error) => toast(`The value was not copied: ${error.message}`));
  const dialog = openDialog(`Message ${fullId(row)}`, content, h("div.buttons", null,
    navigator.clipboard && h("button", { onclick: copy }, "Copy value"),
    h("button", { onclick: () => save(() => [row], `message-${fullId(row)}`) }, "Save"),
    h("button", { autofocus: true, onclick: () => dialog.close() }, "Close")));
  try {
    const whole = await wholeMessage(row);
    if (!whole) throw new Error("The message is no longer stored.");
    render(content, details((row = whole)));
  } catch (error) {
    content.prepend(h("p.problem", null, error.message));
  }
}

function details(row) {
  const at = (ms) => ms !== null && time(ms);
  return [
    facts([
      ["Topic", row.topic],
      ["Published", at(row.publishTime)],
      ["Event time", at(row.eventTime)],
      ["Deliver at", at(row.deliverAt)],
      ["Producer", row.producer || null],
      ["Batch", row.batchSize > 1 && `Message ${count(row.batchIndex + 1)} of ${count(row.batchSize)}`],
      ["Key", row.keyText],
      ...row.properties.map(([name, value]) => [h("code", null, name), value]),
      ["Schema", row.schema],
      ["Transaction", row.transaction],
      ["Size", [bytes(row.size), row.chunks && ` in ${count(row.chunks)} chunks`, row.isCut && "; only the beginning is shown"]],
    ]),
    row.problem && h("p.warning", null, sentence(row.problem)),
    row.hex ? h("pre.hex", null, row.hex()) : h("pre", null, indent(row.summary)),
  ];
}
