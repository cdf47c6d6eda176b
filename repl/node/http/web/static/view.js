// Draws the view that `repl/node/http/web/view.py` builds. The daemon words every state.

import { html, icon, show } from "./dom.js";

// From the best to the worst.
const LEVELS = { unknown: "Unknown", ok: "Healthy", degraded: "Degraded", critical: "Critical" };
// In a cluster, the tables have everything. This node's part then draws only the worst few.
const CARDS_MAX = 5;
const LINKS_MAX = 3;
const SEVERITIES = { info: "info", warning: "degraded", error: "critical" };
const ADVICE = ["Next", "Note", "Failover", "Undo"];
// A command in a next step ends at punctuation, two spaces or a remark in brackets.
const COMMAND =
  /\b((?:replctl|systemctl|journalctl|etcdctl|getent|pcs|crm|ss) .+?)(?=[;,] | {2}| \(|\.?$)/;

// `cluster` is null on a node without one. The volume `chosen` always gets its card.
export function showView(view, cluster, chosen) {
  const banner = cluster ? joined(view, cluster) : view;
  document.title = `${LEVELS[banner.verdict.level]} · ${view.node} · repl`;
  show("node", view.node);
  show("verdict", verdict(banner));
  show("nodes", nodes(view));
  show("volumes", volumes(view, chosen));
  show("events", view.events.length ? view.events.map(event) : html("li", { class: "empty" }, "None yet."));
  show("about", `repld ${view.version} · ${view.build} · up ${view.uptime} · read-only`);
}

// One banner for the cluster and this node. The worse comes first, and a healthy node adds no sentence.
function joined(view, cluster) {
  const rank = ({ verdict: { level } }) => Object.keys(LEVELS).indexOf(level);
  const own = { ...view, verdict: { ...view.verdict, sentence: `On ${view.node}: ${view.verdict.sentence}` } };
  const parts = rank(own) > rank(cluster) ? [own, cluster] : [cluster, own];
  const told = parts.filter((part) => part === cluster || part.verdict.level !== "ok");
  return {
    verdict: { level: told[0].verdict.level, sentence: told.map((part) => part.verdict.sentence).join(" ") },
    advice: parts.flatMap((part) => part.advice),
  };
}

function empty(words) {
  return html("p", { class: "card empty" }, words);
}

function more(count, what) {
  return count > 0 && html("p", { class: "more" }, `And ${count} more ${what}`);
}

export function state({ level, words }) {
  return html("span", { class: `state ${level}` }, icon(level), html("span", {}, words));
}

// The sentence counts seconds, so a screen reader announces only the level.
function verdict({ verdict: { level, sentence }, advice }) {
  return html("div", { class: `verdict card ${level}` },
    html("div", { class: "headline", role: "status" }, icon(level),
      html("div", {}, html("h1", {}, LEVELS[level]), html("p", { "aria-live": "off" }, sentence))),
    lines(advice));
}

// Pairs such as ["Why", "..."] and ["Next", "..."]. One without a word continues the one before.
function lines(pairs) {
  let label = "";
  return pairs.length > 0 && html("dl", { class: "lines" }, pairs.map(([word, sentence]) => {
    label = word || label;
    return [html("dt", {}, word), html("dd", {}, ADVICE.includes(label) ? withCommands(sentence) : sentence)];
  }));
}

function withCommands(sentence) {
  return sentence.split(COMMAND).map((part, index) => (index % 2 ? html("code", {}, part) : part));
}

function nodes({ here, links, witness, has_cluster }) {
  const rank = (link) => Object.keys(LEVELS).indexOf(link.state.level);
  const shown = has_cluster ? [...links].sort((one, other) => rank(other) - rank(one)).slice(0, LINKS_MAX) : links;
  const pairs = shown.map((link) =>
    html("div", { class: "pair" }, machine(here, true), wire(link), machine(link.peer, false)));
  return [pairs.length ? pairs : html("div", { class: "pair" }, machine(here, true)),
    more(links.length - shown.length, "among this node's peers."), arbiter(witness)];
}

function machine({ name, words, is_primary, is_reachable }, isHere) {
  const kinds = `${is_primary ? "primary" : ""} ${is_reachable ? "" : "unreachable"}`;
  return html("div", { class: `machine ${kinds}` }, icon("node"),
    html("div", {},
      html("p", { class: "name" }, html("b", {}, name), isHere && html("small", {}, "this node")),
      html("p", { class: "role" }, words)));
}

function wire(link) {
  return html("div", { class: `wire ${link.state.level}` },
    state(link.state), html("hr", {}), html("small", {}, link.detail));
}

function arbiter({ title, state: overall, voters }) {
  return html("div", { class: "witness" },
    html("p", {}, html("b", {}, title), state(overall)),
    voters.length > 0 && html("ul", { "aria-label": "Voters" },
      voters.map((voter) => html("li", { title: voter.detail }, state(voter)))));
}

function volumes({ volumes: all, has_cluster }, chosen) {
  if (!all.length) return empty(has_cluster ? "This node has no replica." : "No volume is configured.");
  const shown = all.filter(({ name }, index) => !has_cluster || index < CARDS_MAX || name === chosen);
  return [shown.map(volume), more(all.length - shown.length, "on this node. Choose one in the cluster's table.")];
}

function volume(each) {
  return html("article", { class: "volume card", "data-name": each.name },
    html("div", { class: "title" },
      html("h3", {}, each.name), html("span", { class: "summary" }, each.summary), state(each.state)),
    html("div", { class: "replicas" }, each.replicas.map(replica)),
    each.progress.map(progress),
    lines(each.facts));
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

function event({ time_s, severity, code, volume: name, text }) {
  const level = SEVERITIES[severity];
  const time = new Date(time_s * 1000);
  const isToday = time.toDateString() === new Date().toDateString();
  const day = isToday ? "" : `${time.toLocaleDateString("en-GB", { day: "numeric", month: "short" })} `;
  return html("li", { class: level },
    html("span", { role: "img", "aria-label": severity }, icon(level)),
    html("div", {},
      html("p", { class: "meta" }, html("b", {}, code), name && html("span", {}, name),
        html("time", {}, day + time.toLocaleTimeString("en-GB"))),
      html("p", {}, text)));
}
