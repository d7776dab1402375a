// Saves messages as a file of JSON Lines.

import { toast } from "./dialog.js";
import { h } from "./dom.js";
import { count, plural } from "./format.js";
import { fullId, wholeMessage } from "./search.js";

/** A file takes no further message once it has this many bytes. */
const FILE_BYTES = 64 << 20;
/** The most that the broker gives of one message. */
const MESSAGE_BYTES = 16 << 20;
/** How long the browser may take to begin the download. */
const DOWNLOAD_MS = 60_000;

let isSaving = false;

function line(row) {
  const { topic, publishTime, eventTime, deliverAt, producer, key, keyIsBase64, keyText, schemaVersion } = row;
  const { value, payload, size, truncated, problem } = row;
  return `${JSON.stringify({
    topic, id: fullId(row), publishTime, eventTime, deliverAt, producer, key, keyIsBase64, keyText, schemaVersion,
    properties: Object.fromEntries(row.properties),
    value, payload, size, truncated, problem,
  })}\n`;
}

/** Saves the messages that `rows(signal)` yields, after fetching the rest of long ones. Leaving the view ends it. */
export async function save(rows, name) {
  if (isSaving) return;
  isSaving = true;
  const leaving = new AbortController();
  addEventListener("hashchange", () => leaving.abort(), { signal: leaving.signal });
  try {
    const lines = [];
    let [size, truncated, isFull] = [0, 0, false];
    toast("Saving…");
    for await (const listed of rows(leaving.signal)) {
      if ((isFull = size >= FILE_BYTES)) break;
      if (listed.truncated || lines.length % 1000 === 999) toast(`Saving message ${count(lines.length + 1)}…`);
      const row = (await wholeMessage(listed, MESSAGE_BYTES)) ?? listed;
      leaving.signal.throwIfAborted();
      lines.push(new TextEncoder().encode(line(row)));
      size += lines.at(-1).length;
      if (row.truncated) truncated += 1;
    }
    const href = URL.createObjectURL(new Blob(lines, { type: "application/jsonl" }));
    h("a", { href, download: `${name.slice(0, 60)}.jsonl` }).click();
    setTimeout(() => URL.revokeObjectURL(href), DOWNLOAD_MS);
    toast([`Saved ${plural(lines.length, "message")}`, truncated && `${count(truncated)} truncated`,
      isFull && "more match, but the file is full"].filter(Boolean).join("; "));
  } catch (error) {
    toast(`Nothing was saved: ${leaving.signal.aborted ? "the view was left." : error.message}`);
  }
  leaving.abort();
  isSaving = false;
}
