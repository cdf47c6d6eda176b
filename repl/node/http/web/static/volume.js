// Draws the view of one volume, whose parts `repl/node/http/web/volume.py` builds.
//
// The daemon reads each part by itself. `repl/node/http/web/reading.py` defines a part and its states.

import { showCharts } from "./charts.js";
import { html, show } from "./dom.js";
import { empty, eventList, failure, headline, lines, moment, placeholder, state, withCommands } from "./parts.js";
import { table } from "./table.js";

const LIST_FOLDED = 8;
const LOADING = { state: "loading", content: null };

// `parts` has what has arrived so far. `chart` is null until the first points have.
export function showVolume(name, parts, chart, view, cluster) {
  const status = parts.status ?? LOADING;
  const card = status.content;
  show("status", top(name, status, listing(name, cluster)), card && replicas(card, status.state === "current"));

  // If no node answers, the top says so once. The other parts then show only what they had.
  const isUnanswered = status.state === "failed";
  document.getElementById("details").hidden = isUnanswered && !card;
  document.getElementById("details").classList.toggle("outdated", Boolean(card) && status.state !== "current");
  const showPart = (id, draw, summary) => {
    const part = parts[id] ?? LOADING;
    show(`${id}-source`, part.content?.node && `on ${part.content.node}`);
    show(id, summary && html("p", { class: "summary" }, summary), body(part, draw, isUnanswered));
  };
  showPart("usage", (usage) => table("usage", usage));
  showPart("snapshots", (snapshots) => snapshotList(name, snapshots), card?.summaries.snapshots);
  showPart("backups", backupLists, card?.summaries.backups && `Last backup: ${card.summaries.backups}`);
  showPart("settings", settingList);

  show("charts-source", card && `clients of ${card.node}`);
  if (card && chart) showCharts(chart.points, chart.now_s, chart.points.length || card.node === view.node ? card.idle : "Measuring…");
  else show("charts", html("div", { class: "card" }, placeholder("Loading…")));

  const events = parts.history?.events ?? [];
  document.getElementById("history").parentElement.hidden = !events.length;
  show("history-source", `on ${view.node}`);
  show("history", events.length > 0 && eventList("history", events, { namesVolumes: false }));
}

// Returns the volume's row in the cluster with the messages about it, or null if that is not known.
function listing(name, cluster) {
  const row = cluster?.state === "current" && cluster.volumes.rows.find(({ cells }) => cells[0] === name);
  return row ? { ...row, messages: cluster.messages.filter(({ volumes }) => volumes.includes(name)) } : null;
}

function top(name, status, listed) {
  const titled = (level, words, sentence) => headline(level, [name, html("span", { class: "word" }, words)], sentence);
  const messages = listed?.messages ?? [];
  if (status.state === "loading") return [headline("info", name, ""), placeholder("Loading…")];
  if (status.state === "current") {
    const card = status.content;
    // If the loss of a machine explains all, its one message replaces what a replica can only guess.
    const isFolded = card.state.level !== "ok" && messages.length > 0 && messages.every(({ machines }) => machines.length > 0);
    const advice = isFolded ? messages.flatMap(({ sentence, next }) => [["Why", sentence], ["Next", next]]) : card.advice;
    return [titled(card.state.level, card.state.words, `${card.summary} · reported by ${card.node}`), lines(advice)];
  }
  // No replica answers. The cluster may know why, and a better step than to check the network.
  if (listed?.level !== "critical") return [titled("unknown", "unknown", ""), doubt(status)];
  const error = status.error && { ...status.error, next: messages[0]?.next || status.error.next };
  return [titled("critical", "critical", listed.why), doubt({ ...status, error })];
}

function replicas(card, isCurrent) {
  return html("div", { class: isCurrent ? "volume" : "volume outdated" },
    html("div", { class: "replicas" }, card.replicas.map(replica)),
    card.progress.map(progress),
    lines(card.facts));
}

// Says why the content of a part is not current.
function doubt({ state: kind, content, read_at_s, error }) {
  const age = content ? `The grey parts are from ${moment(read_at_s)}.` : "";
  if (kind === "failed") return failure(error, age);
  return kind === "stale" && html("div", { class: "failure" },
    html("p", {}, state({ level: "unknown", words: "Waiting for an answer." }), " ", age));
}

function body(part, draw, isUnanswered) {
  if (isUnanswered) return part.content ? draw(part.content) : empty("Not known.");
  if (part.state === "loading") return placeholder("Loading…");
  return [doubt(part), part.content && html("div", { class: part.state === "current" ? "current" : "outdated" }, draw(part.content))];
}

function replica({ node, role, disk, level, detail }) {
  return html("div", { class: "replica", "data-node": node },
    html("p", {}, html("b", {}, node), html("span", { class: `tag ${role}` }, role)),
    html("p", {}, state({ level, words: disk }), detail && html("small", {}, detail)));
}

function progress({ title, percent, detail }) {
  return html("div", { class: "progress" },
    html("p", {}, html("b", {}, title), html("span", {}, `${percent.toFixed(1)} %`)),
    html("progress", { max: 100, value: percent, "aria-label": title }),
    html("small", {}, detail));
}

function snapshotList(name, snapshots) {
  if (snapshots.rows.length) return table("snapshots", snapshots, { folded: LIST_FOLDED });
  return empty(withCommands(`No snapshots. To take one:  replctl snapshot create ${name} NAME`));
}

// A store that has nothing to tell about the volume is only named.
function backupLists({ stores, node }) {
  if (!stores.length) return empty(`No store is configured on ${node}.`);
  const telling = stores.filter((store) => store.error || store.rows.length || store.unreadable);
  if (!telling.length) return empty(`No backups in ${stores.map(({ name }) => name).join(", ")}.`);
  return telling.map((store) => html("div", { class: "store" }, html("h3", {}, `Store ${store.name}`), storeBody(store)));
}

function storeBody(store) {
  if (store.error) return failure(store.error);
  const unreadable = { what: `Backups that cannot be read: ${store.unreadable}.`, next: `replctl backup check ${store.name}` };
  return [
    store.unreadable > 0 && failure(unreadable),
    table(`store ${store.name}`, store, { folded: LIST_FOLDED }),
    store.has_more && empty(withCommands(`These are the newest. To see all:  replctl backup list ${store.name}`)),
  ];
}

function settingList(settings) {
  return [
    settings.file && html("p", { class: "summary" }, `From ${settings.file}`),
    settings.changed === 0 && html("p", { class: "summary" }, "Every setting has its default."),
    table("settings", settings, { folded: settings.changed }),
  ];
}
