// Two texts side by side, with their equal lines next to each other.

import { h } from "./dom.js";

/** Pairs of differing lines that are compared at most. Beyond that, all lines between the equal ends count as changed. */
const PAIRS = 4_000_000;

/** A line gets a comma when another is added after it, which is no change of its own. */
const bare = (line) => line.replace(/,$/, "");

/** The indexes `[left, right]` of a longest common subsequence of two lists. */
function common(left, right) {
  const most = Math.min(left.length, right.length);
  let [head, tail] = [0, 0];
  while (head < most && left[head] === right[head]) head++;
  while (head + tail < most && left.at(-1 - tail) === right.at(-1 - tail)) tail++;
  const [rows, columns] = [left.length - head - tail, right.length - head - tail];
  const pairs = Array.from({ length: head }, (_, index) => [index, index]);
  if (rows * columns <= PAIRS) {
    const isEqual = (row, column) => left[head + row] === right[head + column];
    const lengths = Array.from({ length: rows + 1 }, () => new Uint16Array(columns + 1));
    for (let row = rows - 1; row >= 0; row--) {
      for (let column = columns - 1; column >= 0; column--) {
        lengths[row][column] = isEqual(row, column) ? lengths[row + 1][column + 1] + 1
          : Math.max(lengths[row + 1][column], lengths[row][column + 1]);
      }
    }
    for (let [row, column] = [0, 0]; row < rows && column < columns;) {
      if (isEqual(row, column)) pairs.push([head + row++, head + column++]);
      else if (lengths[row + 1][column] >= lengths[row][column + 1]) row++;
      else column++;
    }
  }
  return pairs.concat(Array.from({ length: tail }, (_, index) => [head + rows + index, head + columns + index]));
}

/** Each side is `{ title, text }`. */
export function sideBySide(before, after) {
  const [left, right] = [before, after].map(({ text }) => text.split("\n"));
  const cells = [before, after].map(({ title }) => h("strong", null, title));
  const changed = (tag, line) => (line === undefined ? h("span") : h(tag, null, line));
  let [row, column] = [0, 0];
  for (const [nextRow, nextColumn] of [...common(left.map(bare), right.map(bare)), [left.length, right.length]]) {
    const [removed, added] = [left.slice(row, nextRow), right.slice(column, nextColumn)];
    for (let index = 0; index < Math.max(removed.length, added.length); index++) {
      cells.push(changed("del", removed[index]), changed("ins", added[index]));
    }
    if (nextRow < left.length) cells.push(h("span", null, left[nextRow]), h("span", null, right[nextColumn]));
    [row, column] = [nextRow + 1, nextColumn + 1];
  }
  const sides = h("div.sides");
  // One by one, because a definition may have more lines than a call has arguments.
  for (const cell of cells) sides.append(cell);
  return sides;
}
