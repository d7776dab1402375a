// Lays out the values that the broker has decoded. They stay JSON text, never objects, so that 64-bit numbers keep
// their digits and fields their order.

/** Bytes of a payload that a hex dump has, and that its summary has. */
const HEX_BYTES = 4096;
const SUMMARY_BYTES = 32;
/** Levels of JSON that are indented. */
const INDENT_LEVELS = 32;

const hex = (value, digits = 2) => value.toString(16).padStart(digits, "0");

/** The first `length` bytes of a text in base64. */
const firstBytes = (text, length) =>
  Array.from(atob(text.slice(0, 4 * Math.ceil(length / 3))).slice(0, length), (character) => character.charCodeAt(0));

/** JSON without the escapes that it does not need. Characters that would be invisible keep theirs. */
function unescaped(json) {
  if (!/^\s*[[{"]/.test(json)) return json;
  return json.replace(/\\(?:u[dD][89abAB][\da-fA-F]{2}\\u[dD][c-fC-F][\da-fA-F]{2}|u[\da-fA-F]{4}|[\\/])/g, (escape) => {
    const character = JSON.parse(`"${escape}"`);
    return /[\p{C}"\\]/u.test(character) ? escape : character;
  });
}

function hexDump(bytes) {
  const lines = [];
  for (let at = 0; at < bytes.length; at += 16) {
    const line = bytes.slice(at, at + 16);
    const ascii = line.map((byte) => (byte >= 32 && byte < 127 ? String.fromCharCode(byte) : "."));
    lines.push(`${hex(at, 4)}  ${line.map((byte) => hex(byte)).join(" ").padEnd(47)}  ${ascii.join("")}`);
  }
  return lines.join("\n");
}

/** A `summary` of a message's value, and if that is no text a function for its `hex` dump. `isCut` if a part is not shown. */
export function present({ value, isNull, payload, size, truncated }) {
  if (isNull || payload === null) return { summary: "null" };
  if (typeof value === "string") return { summary: unescaped(value), isCut: truncated };
  const start = firstBytes(payload, SUMMARY_BYTES).map((byte) => hex(byte)).join(" ");
  return {
    summary: size > SUMMARY_BYTES ? `${start} …` : start,
    hex: () => hexDump(firstBytes(payload, HEX_BYTES)),
    isCut: size > HEX_BYTES,
  };
}

/** Indents a JSON object or array without changing any of its values. Any other text stays as it is. */
export function indent(json) {
  try {
    if (typeof JSON.parse(json) !== "object") return json;
  } catch {
    return json;
  }
  let depth = 0;
  const line = (change) => `\n${"  ".repeat(Math.min(INDENT_LEVELS, (depth += change)))}`;
  return json.trim().replace(/"[^"\\]*(?:\\.[^"\\]*)*"|[[{]\s*[\]}]|[[\]{},:]|\s+/g, (token) => {
    if (token === "{" || token === "[") return token + line(1);
    if (token === "}" || token === "]") return line(-1) + token;
    if (token === ",") return token + line(0);
    return token === ":" ? ": " : token.trim();
  });
}
