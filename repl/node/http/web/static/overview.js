// Draws the overview: the verdict with its causes, the nodes, the volumes and this node's events.
//
// In a cluster, all but the events comes from `repl/node/http/web/cluster.py`. What this node knows by
// itself comes from `view.py`. That is the whole overview without a cluster, and stands in while etcd is away.

import { html, icon, show } from "./dom.js";
import { LEVELS, empty, eventList, headline, lines, placeholder, rank, state, volumeLink, withCommands } from "./parts.js";
import { matching, table } from "./table.js";

const VOLUMES_FOLDED = 25;
const NODES_FOLDED = 12;
// Fewer volumes need no search.
const SEARCHABLE_MIN = 6;

const filter = document.getElementById("filter");

// `cluster` is null while it loads, and on a node without one.
export function showOverview(view, cluster) {
  if (view.has_cluster && !cluster) {
    show("verdict", placeholder("Reading the cluster…"));
    show("nodes", placeholder("Loading…"));
    show("volumes", placeholder("Loading…"));
    show("volume-count");
    filter.hidden = true;
  } else {
    show("verdict", verdict(view, cluster));
    show("nodes", cluster?.nodes.rows.length ? nodeTable(view, cluster) : links(view));
    showVolumes(volumesOf(view, cluster), view, cluster);
  }
  const hasPaths = view.paths.rows.length > 0;
  document.getElementById("paths").parentElement.hidden = !hasPaths;
  show("paths-title", `Network paths from ${view.node}`);
  show("paths", hasPaths && table("paths", view.paths, { levelHead: "STATE", remark: () => "", folded: NODES_FOLDED }));
  const hasDisks = cluster?.disks.rows.length > 0;
  document.getElementById("disks").parentElement.hidden = !hasDisks;
  show("disks", hasDisks && table("disks", cluster.disks, { folded: NODES_FOLDED }));
  show("events-title", `Recent events on ${view.node}`);
  show("events", eventList("events", view.events, { namesVolumes: true }));
}

// Returns the level of all that the page knows.
export function levelOf(view, cluster) {
  if (!cluster) return view.has_cluster ? "unknown" : view.verdict.level;
  const own = cluster.state === "current" ? view.findings : [view.verdict];
  return [cluster.verdict, ...own].map(({ level }) => level).sort((one, other) => rank(other) - rank(one))[0];
}

function verdict(view, cluster) {
  const level = levelOf(view, cluster);
  if (!cluster) return [headline(level, LEVELS[level], view.verdict.sentence), lines(view.advice)];
  if (cluster.state === "stale") {
    const steps = cluster.advice.filter(([word]) => word === "Next");
    const own = [[`On ${view.node}`, view.verdict.sentence], ...view.advice];
    return [headline(level, LEVELS[level], cluster.verdict.sentence), lines(steps), lines(own)];
  }
  // The cluster reports only the worst finding of each node.
  const reported = cluster.nodes.rows.find(({ cells }) => cells[0] === view.node)?.code;
  const unreported = view.findings
    .filter(({ code }) => code !== reported)
    .map((finding) => ({ ...finding, sentence: `${view.node}: ${finding.sentence}` }));
  const messages = [...cluster.messages, ...unreported];
  // If the headline tells one cause, its next step follows directly. Of several, each needs a title.
  const inHeadline = messages.filter((each) => each.is_in_headline);
  const untitled = inHeadline.length === 1 && inHeadline[0].level === level ? inHeadline[0] : null;
  return [
    headline(level, LEVELS[level], cluster.verdict.sentence),
    untitled && details(untitled),
    messages.filter((each) => each !== untitled).map(cause),
    cluster.more_messages > 0 && html("p", { class: "cause more" },
      withCommands(`And ${cluster.more_messages} more. To see all:  replctl list --all`)),
  ];
}

function cause(message) {
  const tone = message.level === "ok" ? "info" : message.level;
  return html("div", { class: `cause ${tone}` }, icon(tone), html("div", {}, html("p", {}, message.sentence), details(message)));
}

function details({ why, next }) {
  return lines([["Why", why], ["Next", next]]);
}

// Nodes.

function nodeTable(view, { nodes }) {
  const name = (node) => [node, node === view.node && html("small", {}, "this node")];
  return table("nodes", nodes, { levelHead: "STATE", name, remark: () => "", folded: NODES_FOLDED, hidesBlank: true });
}

// Without a cluster, a node knows its peers only by its connections to them.
function links({ here, links: all, witness }) {
  const pairs = all.map((link) => html("div", { class: "pair" }, machine(here, true), wire(link), machine(link.peer, false)));
  return [pairs.length ? pairs : html("div", { class: "pair" }, machine(here, true)), arbiter(witness)];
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

// Volumes.

// Without etcd, the cluster's rows say "unknown". This node still knows the state of its own volumes.
function volumesOf(view, cluster) {
  if (!cluster) return view.table;
  if (cluster.state === "current") return cluster.volumes;
  const { heads, rows } = cluster.volumes;
  const listed = new Map(rows.map((row) => [row.cells[0], row]));
  const own = view.table.rows.map((row) => {
    const known = listed.get(row.cells[0])?.cells ?? [];
    listed.delete(row.cells[0]);
    return { ...row, cells: heads.map((head, index) => row.cells[view.table.heads.indexOf(head)] ?? known[index] ?? "-") };
  });
  return { heads, rows: [...own, ...listed.values()] };
}

function showVolumes(volumes, view, cluster) {
  const total = volumes.rows.length;
  const rows = matching(volumes, filter.value);
  filter.hidden = total < SEARCHABLE_MIN && !filter.value;
  show("volume-count", total > 0 && (rows.length < total ? `${rows.length} of ${total}` : String(total)));
  if (!total) {
    show("volumes", empty(whyNoVolume(view, cluster)));
  } else if (!rows.length) {
    show("volumes", empty("No volume matches."));
  } else {
    // A reason that stands under the verdict is not repeated in each row.
    const isCurrent = cluster?.state === "current";
    const remark = (row) => (isCurrent && !row.is_explained ? row.why : "");
    const options = { levelHead: "HEALTH", name: volumeLink, remark, folded: VOLUMES_FOLDED, isSortable: total > 1 };
    show("volumes", table("volumes", { heads: volumes.heads, rows }, options));
  }
}

function whyNoVolume(view, cluster) {
  if (!cluster) return "No volume is configured.";
  if (cluster.state === "stale") return `${view.node} knows of no volume. Other nodes may have some.`;
  return withCommands("There is no volume yet. To make one:  replctl create NAME SIZE");
}
