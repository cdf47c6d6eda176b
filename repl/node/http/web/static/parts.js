// The pieces that the overview and a volume's view share. The daemon words every state.

import { html, icon } from "./dom.js";

// From the best to the worst.
export const LEVELS = { info: "Note", ok: "Healthy", unknown: "Unknown", degraded: "Degraded", critical: "Critical" };
const SEVERITIES = { info: "info", warning: "degraded", error: "critical" };
const EVENTS_FOLDED = 6;
const ADVICE = ["Next", "Then", "Note", "Failover", "Undo"];
// A command in a next step ends at punctuation, two spaces or a remark in brackets.
const COMMAND =
  /\b((?:replctl|systemctl|journalctl|etcdctl|getent|pcs|crm|ss) .+?)(?=[;,] | {2}| \(|[.)]?$)/;

// The daemon puts three spaces between steps. A browser would draw one, and run them together.
const STEP_END = / {3,}(?![ (])/;

// The ids of the lists that the reader has unfolded.
export const unfolded = new Set();

export function rank(level) {
  return Object.keys(LEVELS).indexOf(level);
}

export function state({ level, words }) {
  return html("span", { class: `state ${level}` }, icon(level), html("span", {}, words));
}

export function volumeLink(name) {
  return html("a", { href: `#${new URLSearchParams({ volume: name })}` }, name);
}

// Returns "14:05:09" for today, and otherwise "3 Sept 14:05", with the year if that is another.
export function moment(time_s) {
  const time = new Date(time_s * 1000);
  const now = new Date();
  if (time.toDateString() === now.toDateString()) return time.toLocaleTimeString("en-GB");
  const year = time.getFullYear() === now.getFullYear() ? undefined : "numeric";
  const day = time.toLocaleDateString("en-GB", { day: "numeric", month: "short", year });
  return `${day} ${time.toLocaleTimeString("en-GB", { timeStyle: "short" })}`;
}

// Stands where content is still loading, so that nothing claims that there is none.
export function placeholder(words) {
  return html("div", { class: "placeholder", "aria-busy": "true" }, html("p", {}, words), html("i", {}), html("i", {}));
}

export function empty(...words) {
  return html("p", { class: "empty" }, words);
}

// The sentence counts seconds, so a screen reader announces only the level.
export function headline(level, title, sentence) {
  return html("div", { class: `headline ${level}`, role: "status" }, icon(level),
    html("div", {}, html("h1", {}, title), html("p", { "aria-live": "off" }, sentence)));
}

// Pairs such as ["Why", "..."] and ["Next", "..."]. One without a word continues the one before.
export function lines(pairs) {
  const told = pairs
    .filter(([, text]) => text)
    .flatMap(([word, text]) => text.split(STEP_END).map((step, index) => [index ? "" : word, step]));
  let label = "";
  return told.length > 0 && html("dl", { class: "lines" }, told.map(([word, sentence]) => {
    label = word || label;
    return [html("dt", {}, word), html("dd", {}, ADVICE.includes(label) ? withCommands(sentence) : sentence)];
  }));
}

export function withCommands(sentence) {
  return sentence.split(COMMAND).map((part, index) => (index % 2 ? html("code", {}, part) : part));
}

// An error of the daemon, with its cause and its next step.
export function failure({ what, why, next }, remark = "") {
  return html("div", { class: "failure" },
    html("p", {}, state({ level: "degraded", words: what }), " ", remark),
    lines([["Why", why], ["Next", next]]));
}

// The button under a list of which only the first `shown` entries are drawn until it is unfolded.
export function unfoldButton(id, shown, total) {
  const isUnfolded = unfolded.has(id);
  return total > shown && html("button", { class: "unfold", "data-unfold": id, "aria-expanded": String(isUnfolded) },
    isUnfolded ? "Show fewer" : `Show all ${total}`);
}

export function eventList(id, events, { namesVolumes }) {
  if (!events.length) return empty("No event is recorded.");
  const shown = unfolded.has(id) ? events : events.slice(0, EVENTS_FOLDED);
  return [
    html("ol", { class: "events" }, shown.map((each) => event(each, namesVolumes))),
    unfoldButton(id, EVENTS_FOLDED, events.length),
  ];
}

function event({ time_s, severity, code, volume, text }, namesVolumes) {
  const level = SEVERITIES[severity];
  return html("li", { class: level },
    html("span", { role: "img", "aria-label": severity }, icon(level)),
    html("time", {}, moment(time_s)),
    html("p", {}, namesVolumes && volume && [volumeLink(volume), ": "], text),
    html("small", {}, code));
}
