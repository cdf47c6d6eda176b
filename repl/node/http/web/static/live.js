// The entry point: follows the daemon's stream, says when it has lost it, and picks the view.
//
// The address "#volume=NAME" shows one volume, and any other the overview.

import { html, icon, show } from "./dom.js";
import { levelOf, showOverview } from "./overview.js";
import { LEVELS, state, unfolded } from "./parts.js";
import { sortBy } from "./table.js";
import { showVolume } from "./volume.js";

// The daemon sends an update every second. A frozen daemon or a cut network closes nothing.
const SILENCE_MS = 5000;
const RETRY_MS = 1000;
const CROWDED_RETRY_MS = 10000;
const KEPT_S = 600;

let view = null;
let cluster = null;
// True while the daemon reads the cluster anew, as after a time in which the tab was hidden.
let isClusterOld = false;
let heardAt = null;
// The volume that is shown, with the parts of its view and the points of its charts.
let opened = { name: volumeInAddress(), parts: {}, chart: null };
let overviewScroll = 0;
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
  if (opened.name) url.searchParams.set("volume", opened.name);
  const response = await fetch(url, { signal: controller.signal });
  if (!response.ok) return response.status;
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = ""; ; ) {
    const { value, done } = await reader.read();
    if (done || controller.signal.aborted) return response.status;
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
  if (message.volume) Object.assign(opened.parts, message.volume);
  if (message.charts) onCharts(message.charts);
}

function onView(next) {
  if (view && view.version !== next.version) location.reload(); // the daemon was upgraded
  view = next;
  if (!view.has_cluster) {
    cluster = null;
    isClusterOld = false;
  }
}

// The daemon sends the cluster only when it has changed.
function onCluster(next) {
  const isLoading = next.state === "loading";
  if (!isLoading) cluster = next;
  isClusterOld = isLoading && cluster !== null;
}

// The points end each update.
function onCharts({ now_s, points, is_new }) {
  const earlier = is_new ? [] : opened.chart.points;
  opened.chart = { now_s, points: earlier.concat(points).filter((point) => point[0] >= now_s - KEPT_S) };
  heardAt = new Date();
  if (isClusterOld) showConnection("paused", "Updating");
  else showConnection("live", "Live");
  show("notice");
  draw();
}

function draw() {
  if (!view) return;
  const level = levelOf(view, cluster);
  const isLoading = view.has_cluster && !cluster;
  document.getElementById("connecting").hidden = true;
  document.getElementById("overview").hidden = Boolean(opened.name);
  document.getElementById("volume").hidden = !opened.name;
  if (opened.name) showVolume(opened.name, opened.parts, opened.chart, view, cluster);
  else showOverview(view, cluster);
  show("node", view.node);
  show("elsewhere", !isLoading && level !== "ok" && state({ level, words: `${cluster ? "cluster" : view.node}: ${level}` }));
  show("about", `repld ${view.version} · ${view.build} · up ${view.uptime} · read-only`);
  if (document.body.dataset.connection === "live") {
    document.title = [!isLoading && LEVELS[level], opened.name, view.node, "repl"].filter(Boolean).join(" · ");
  }
}

function onAddress() {
  if (!opened.name) overviewScroll = scrollY;
  opened = { name: volumeInAddress(), parts: {}, chart: null };
  draw();
  scrollTo(0, opened.name ? 0 : overviewScroll);
  follow();
}

function onClick({ target }) {
  const { unfold, table, sort, direction } = target.closest("button")?.dataset ?? {};
  if (!unfold && !sort) return;
  if (sort) sortBy(table, sort, Number(direction));
  else if (unfolded.has(unfold)) unfolded.delete(unfold);
  else unfolded.add(unfold);
  draw();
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
  document.getElementById("connecting").hidden = true;
  show("notice", html("p", { class: "notice" }, icon("unknown"),
    html("span", {}, html("b", {}, what), " ", since, next)));
  document.title = `No contact · ${view?.node ?? "repl"}`;
}

history.scrollRestoration = "manual";
addEventListener("hashchange", onAddress);
document.addEventListener("click", onClick);
document.getElementById("filter").addEventListener("input", draw);
document.addEventListener("visibilitychange", follow);
follow();
