// Draws, filters and sorts the tables that `repl/node/http/web/tables.py` describes.

import { html } from "./dom.js";
import { moment, rank, state, unfoldButton, unfolded } from "./parts.js";

const SIZE = /^([\d.]+) (B|KiB|MiB|GiB|TiB|PiB|EiB)$/;
const UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
// Cells that stand for no value.
const BLANKS = ["-", "unknown"];
const TITLES = { ID: "ID" };
const collator = new Intl.Collator("en", { numeric: true });

// By a table's id: the head by which the reader has sorted it, and 1 for ascending or -1.
const orders = new Map();

// A first click sorts in the useful direction, a second in the other, and a third restores the daemon's order.
export function sortBy(id, head, firstDirection) {
  const order = orders.get(id);
  if (order?.head !== head) orders.set(id, { head, direction: firstDirection });
  else if (order.direction === firstDirection) orders.set(id, { head, direction: -firstDirection });
  else orders.delete(id);
}

// Returns the rows that contain each word of `search`. A word such as "primary:alpha" names its column.
export function matching({ heads, rows }, search) {
  const tests = search.toLowerCase().split(/\s+/).filter(Boolean).map((word) => {
    const [, head, value] = word.match(/^(\w+):(.*)$/) ?? [];
    const column = heads.indexOf(head?.toUpperCase());
    if (column < 0) return ({ cells }) => cells.join(" ").toLowerCase().includes(word);
    return ({ cells }) => !value || String(cells[column]).toLowerCase().split(/[\s,]+/).includes(value);
  });
  return rows.filter((row) => tests.every((test) => test(row)));
}

// Options:
//   levelHead   the column whose cells are the words for their row's level
//   name        draws the first cell of a row
//   remark      returns the text that stands under a row; by default, its `why`
//   folded      how many rows are drawn until the reader unfolds the table
//   hidesBlank  whether a column without any value is left out
//   isSortable  whether the heads are buttons
export function table(id, { heads, rows }, options = {}) {
  const { levelHead, folded = Infinity, hidesBlank, isSortable } = options;
  const columns = heads.map((head, index) => ({
    head,
    index,
    isLevel: head === levelHead,
    isAmount: index > 0 && isAmount(rows.map((row) => row.cells[index])),
  })).filter(({ index }) => !hidesBlank || rows.some((row) => row.cells[index] !== "-"));
  const ordered = sorted(rows, columns, orders.get(id));
  const shown = unfolded.has(id) ? ordered : ordered.slice(0, folded);
  return [
    shown.length > 0 && html("div", { class: `rows ${isSortable ? "sortable" : ""}` }, html("table", {},
      html("thead", {}, html("tr", {}, columns.map((column) => headCell(id, column, isSortable)))),
      shown.map((row) => rowGroup(row, columns, options)))),
    unfoldButton(id, folded, rows.length),
  ];
}

function title(head) {
  return TITLES[head] ?? head[0] + head.slice(1).toLowerCase();
}

function headCell(id, column, isSortable) {
  const attributes = { scope: "col", class: column.isAmount ? "amount" : undefined };
  if (!isSortable) return html("th", attributes, title(column.head));
  const order = orders.get(id);
  if (order?.head === column.head) attributes["aria-sort"] = order.direction > 0 ? "ascending" : "descending";
  const firstDirection = column.isAmount || column.isLevel ? -1 : 1;
  return html("th", attributes,
    html("button", { "data-table": id, "data-sort": column.head, "data-direction": firstDirection }, title(column.head)));
}

// Each row has a body of its own, which it shares with its remark.
function rowGroup(row, columns, { name = (text) => text, remark = ({ why }) => why }) {
  const words = remark(row);
  return html("tbody", { class: row.level, title: row.why || undefined },
    html("tr", {},
      html("th", { scope: "row" }, name(row.cells[0])),
      columns.slice(1).map((column) => cell(row, column))),
    words && html("tr", { class: "remark" }, html("td", { colspan: columns.length }, words)));
}

function cell({ cells, level }, { head, index, isLevel, isAmount }) {
  const value = cells[index];
  if (isLevel) return html("td", { class: "level" }, state({ level, words: value }));
  const kinds = [isAmount && "amount", value === "-" && "blank", value === "unknown" && "unsure"].filter(Boolean).join(" ");
  const text = typeof value === "number" ? moment(value) : value;
  return html("td", { class: kinds || undefined, "data-head": title(head) }, value === "-" ? "–" : text);
}

// Returns the number for a cell such as "3" or "1.5 GiB", and NaN for any other.
function amountOf(cell) {
  if (typeof cell !== "string") return NaN;
  const [, number, unit] = cell.match(SIZE) ?? [];
  if (unit) return number * 1024 ** UNITS.indexOf(unit);
  return /^\d+$/.test(cell) ? Number(cell) : NaN;
}

function isAmount(cells) {
  const filled = cells.filter((cell) => !BLANKS.includes(cell));
  return filled.length > 0 && filled.every((cell) => !Number.isNaN(amountOf(cell)));
}

// Rows without a value come last in either direction.
function sorted(rows, columns, order) {
  const column = columns.find(({ head }) => head === order?.head);
  if (!column) return rows;
  const valueOf = (row) => row.cells[column.index];
  const compare = (one, other) => {
    if (column.isLevel) return rank(one.level) - rank(other.level);
    if (column.isAmount) return amountOf(valueOf(one)) - amountOf(valueOf(other));
    return collator.compare(valueOf(one), valueOf(other));
  };
  const isBlank = (row) => column.index > 0 && !column.isLevel && BLANKS.includes(valueOf(row));
  const filled = rows.filter((row) => !isBlank(row));
  return [...filled.sort((one, other) => order.direction * compare(one, other)), ...rows.filter(isBlank)];
}
