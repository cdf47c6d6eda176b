// Draws the cluster that `repl/node/http/web/cluster.py` describes.

import { html, show } from "./dom.js";
import { state } from "./view.js";

const filter = document.getElementById("filter");

// `view` is this node's own. A volume that has a replica here links to its card.
export function showCluster(cluster, view) {
  const here = new Set(view.volumes.map(({ name }) => name));
  const words = filter.value.toLowerCase().split(/\s+/).filter(Boolean);
  const { heads, rows } = cluster.volumes;
  const found = rows.filter(({ cells }) => words.every((word) => cells.join(" ").toLowerCase().includes(word)));
  const link = (name) => (here.has(name) ? html("a", { href: `#${new URLSearchParams({ volume: name })}` }, name) : name);
  const marked = (name) => [name, name === view.node && html("small", {}, "this node")];
  show("cluster-nodes", table(cluster.nodes.heads, cluster.nodes.rows, marked));
  show("cluster-volumes", table(heads, found, link));
  show("cluster-count", "Volumes", rows.length > 0 && ` (${words.length ? `${found.length} of ` : ""}${rows.length})`);
}

function table(heads, rows, drawName) {
  if (!rows.length) return html("p", { class: "empty" }, "None.");
  return html("table", {},
    html("thead", {}, html("tr", {}, heads.map((head) => html("th", { scope: "col" }, head.toLowerCase())))),
    html("tbody", {}, rows.map(({ cells: [name, words, ...rest], level, why }) =>
      html("tr", { class: level, title: why || undefined },
        html("th", { scope: "row" }, drawName(name)),
        html("td", {}, state({ level, words })),
        rest.map((cell) => html("td", {}, cell))))));
}
