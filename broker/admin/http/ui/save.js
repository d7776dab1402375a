// Saves messages as a file of JSON Lines.

import { toast } from "./dialog.js";
import { h } from "./dom.js";
import { count, plural } from "./format.js";
import { fullId } from "./search.js";

/** A file takes no further message once it has this many bytes. */
const FILE_BYTES = 64 << 20;
/** How long the browser may take to begin the download. */
const DOWNLOAD_MS = 60_000;

let isSaving = false;

function line(row) {
  const { topic, publishTime, eventTime, deliverAt, producer, key, keyIsBase64, schemaVersion, size, payload } = row;
  return `${JSON.stringify({
    topic, id: fullId(row), publishTime, eventTime, deliverAt, producer, key, keyIsBase64, schemaVersion,
    properties: Object.fromEntries(row.properties),
    value: row.hex || payload === null ? null : row.summary,
    payload, size, truncated: row.fetched < size, problem: row.problem,
  })}\n`;
}

/** Saves `rows` of a `search`. The rest of long payloads is fetched first. */
export async function save(search, rows, name) {
  if (isSaving) return;
  isSaving = true;
  try {
    const lines = [];
    let [size, truncated] = [0, 0];
    for (const listed of rows) {
      if (size >= FILE_BYTES) break;
      if (listed.fetched < listed.size) toast(`Saving message ${count(lines.length + 1)} of ${count(rows.length)}…`);
      const row = (await search.whole(listed)) ?? listed;
      lines.push(new TextEncoder().encode(line(row)));
      size += lines.at(-1).length;
      if (row.fetched < row.size) truncated += 1;
    }
    const href = URL.createObjectURL(new Blob(lines, { type: "application/jsonl" }));
    h("a", { href, download: `${name.slice(0, 60)}.jsonl` }).click();
    setTimeout(() => URL.revokeObjectURL(href), DOWNLOAD_MS);
    toast([`Saved ${plural(lines.length, "message")}`, truncated && `${count(truncated)} truncated`,
      lines.length < rows.length && `${count(rows.length - lines.length)} did not fit the file`].filter(Boolean).join("; "));
  } catch (error) {
    toast(`Nothing was saved: ${error.message}`);
  }
  isSaving = false;
}
