// The entry point: follows the daemon's stream, and says when it has lost it.

import { showCharts } from "./charts.js";
import { showCluster } from "./cluster.js";
import { html, icon, show } from "./dom.js";
import { showView } from "./view.js";

// The daemon sends an update every second. A frozen daemon or a cut network closes nothing.
const SILENCE_MS = 5000;
const RETRY_MS = 1000;
const CROWDED_RETRY_MS = 10000;
const KEPT_S = 600;

const select = document.getElementById("charted");
let view = null;
let cluster = null;
let heardAt = null;
let charted = volumeInAddress();
let points = [];
let stream = null;
let retry = 0;

function volumeInAddress() {
  return new URLSearchParams(location.hash.slice(1)).get("volume") ?? "";
}

// Ends the current stream and, if the page is visible, starts a new one. A browser opens only six
// connections to a host, so a hidden tab must not hold one.
async function follow() {
  clearTimeout(retry);
  stream?.abort();
  stream = null;
  if (document.hidden) {
    if (view) showPaused();
    return;
  }
  const mine = (stream = new AbortController());
  const status = await read(mine).catch(() => 0);
  if (stream !== mine) return;
  showLost(status);
  // Another attempt with a wrong token would only open the password dialog again.
  if (status !== 401) retry = setTimeout(follow, status === 503 ? CROWDED_RETRY_MS : RETRY_MS);
}

// Shows the stream's messages until it ends. Returns the HTTP status.
async function read(controller) {
  const watch = () => setTimeout(() => controller.abort(), SILENCE_MS);
  let silence = watch();
  // Not a relative URL: it would inherit a password from the address bar, which fetch refuses.
  const url = new URL("live", location.origin + location.pathname);
  url.searchParams.set("volume", charted);
  const response = await fetch(url, { signal: controller.signal });
  if (!response.ok) return response.status;
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  points = [];
  for (let rest = ""; ; ) {
    const { value, done } = await reader.read();
    if (done) return response.status;
    clearTimeout(silence);
    silence = watch();
    const lines = (rest + value).split("\n");
    rest = lines.pop();
    for (const line of lines) onMessage(JSON.parse(line));
  }
}

function onMessage(message) {
  if (message.view) onView(message.view);
  if (message.cluster) onCluster(message.cluster);
  if (message.charts) onCharts(message.charts);
}

function onView(next) {
  if (view && view.version !== next.version) location.reload(); // the daemon was upgraded
  view = next;
  if (!view.has_cluster) cluster = null;
  heardAt = new Date();
  document.querySelector("main").hidden = false;
  draw();
  showConnection("live", "Live");
  show("notice");
}

// The daemon sends the cluster only when it has changed.
function onCluster(next) {
  cluster = next;
  draw();
}

function draw() {
  document.getElementById("cluster").hidden = !cluster;
  if (cluster) showCluster(cluster, view);
  showView(view, cluster, charted);
}

function onCharts({ volume, now_s, points: added }) {
  if (volume !== charted) points = [];
  charted = volume;
  points = points.concat(added).filter((point) => point[0] >= now_s - KEPT_S);
  show("charted", view.volumes.map(({ name }) => html("option", { value: name }, name)));
  if (select.value !== volume) select.value = volume;
  select.hidden = view.volumes.length < 2;
  showCharts(points, now_s, view.volumes.find(({ name }) => name === volume)?.idle ?? "");
}

function showConnection(state, words) {
  document.body.dataset.connection = state;
  show("connection", words);
}

function showPaused() {
  showConnection("paused", "Paused");
  document.title = `${view.node} · repl`;
}

function showLost(status) {
  const daemon = view ? `repld on ${view.node}` : "repld";
  const [what, next] = {
    401: ["The token is not valid any more.", "Load the page again to enter the new one."],
    503: [`${daemon} has too many open pages.`, "This one keeps trying."],
  }[status] ?? [`No contact with ${daemon}.`, "This page keeps trying."];
  const since = heardAt && `Everything below is from ${heardAt.toLocaleTimeString("en-GB")}. `;
  showConnection("lost", "Not connected");
  show("notice", html("p", { class: "notice" }, icon("unknown"),
    html("span", {}, html("b", {}, what), " ", since, next)));
  document.title = `No contact · ${view?.node ?? "repl"}`;
}

select.addEventListener("change", () => {
  charted = select.value;
  history.replaceState(null, "", `#${new URLSearchParams({ volume: charted })}`);
  follow();
});
document.getElementById("filter").addEventListener("input", () => showCluster(cluster, view));
document.getElementById("cluster-volumes").addEventListener("click", (event) => {
  const link = event.target.closest("a");
  if (!link) return;
  event.preventDefault();
  history.replaceState(null, "", link.hash);
  charted = volumeInAddress();
  draw();
  document.querySelector(`.volume[data-name="${CSS.escape(charted)}"]`)?.scrollIntoView({ block: "center" });
  follow();
});
document.addEventListener("visibilitychange", follow);
follow();
