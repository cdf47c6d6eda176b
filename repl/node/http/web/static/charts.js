// The charts of throughput and latency. `repl/node/http/web/history.py` defines a point.

import { html, show, svg } from "./dom.js";

const [TIME, READ, WRITE, REQUESTS, REQUEST_P99, PEER_P99, SYNC_P99] = [0, 1, 2, 3, 4, 5, 6];
// The axis is as long as the shortest of these that holds all points.
const SPANS_S = [60, 120, 300, 600];
// Samples are a second apart. A longer gap interrupts the line, and dates the last value.
const GAP_S = 3.5;
// The plot's own coordinates. It is stretched to its box, so the labels are HTML.
const WIDTH = 600;
const HEIGHT = 100;

const number = (value) => Number(value.toPrecision(3)).toLocaleString("en");

function scaled(value, units) {
  const [size, unit] = units.find(([each]) => Number(value.toPrecision(3)) >= each) ?? units.at(-1);
  return `${number(value / size)} ${unit}`;
}

const rate = (bytes) => scaled(bytes, [[1e9, "GB/s"], [1e6, "MB/s"], [1e3, "kB/s"], [1, "B/s"]]);
// A quantile is an estimate, so a third digit would mean nothing.
const duration = (seconds) => scaled(Number(seconds.toPrecision(2)), [[1, "s"], [1e-3, "ms"], [1e-6, "µs"]]);

// A scale has the values of its grid lines from the top down, and places a value between 0 and 1.
function linear(values) {
  const most = Math.max(1000, ...values);
  const power = 10 ** Math.floor(Math.log10(most));
  const top = [1, 2, 4, 6, 8, 10].map((step) => step * power).find((each) => each >= most);
  return { ticks: [top, top / 2, 0], place: (value) => value / top };
}

function logarithmic(values) {
  const powers = values.length ? values.map(Math.log10) : [-4, -2];
  const low = Math.floor(Math.min(...powers));
  const decades = Math.max(2, Math.ceil(Math.max(...powers)) - low);
  return {
    ticks: Array.from({ length: decades + 1 }, (_, index) => 10 ** (low + decades - index)),
    place: (value) => (Math.log10(value) - low) / decades,
  };
}

const CHARTS = [
  {
    title: "Throughput",
    note: (last) => (last ? `${number(last[REQUESTS])} requests/s` : ""),
    scale: linear,
    format: rate,
    isFilled: true,
    series: [["Write", WRITE], ["Read", READ]],
  },
  {
    title: "Latency",
    note: () => "99th percentile",
    scale: logarithmic,
    format: duration,
    series: [["Request", REQUEST_P99], ["Peer", PEER_P99], ["Disk sync", SYNC_P99]],
  },
];

// `idle` says why there may be nothing to see.
export function showCharts(points, now_s, idle) {
  const age_s = points.length ? now_s - points[0][TIME] : 0;
  const span_s = SPANS_S.find((each) => each >= age_s) ?? SPANS_S.at(-1);
  show("charts", CHARTS.map((chart) => figure(chart, points, { now_s, span_s, idle })));
}

function figure(chart, points, { now_s, span_s, idle }) {
  const recent = points.filter((point) => now_s - point[TIME] < GAP_S);
  const values = chart.series.flatMap(([, column]) => points.map((point) => point[column])).filter(Boolean);
  const scale = chart.scale(values);
  const x = (time_s) => (WIDTH * (1 - (now_s - time_s) / span_s)).toFixed(1);
  const y = (value) => (HEIGHT * (1 - scale.place(value))).toFixed(1);
  const legend = chart.series.map(([name, column], index) => {
    const value = recent.findLast((point) => point[column] !== null)?.[column];
    return html("div", { class: `series-${index}` },
      html("dt", {}, svg("svg", { viewBox: "0 0 18 4" }, svg("path", { class: "line", d: "M1 2H17" })), name),
      html("dd", {}, value === undefined ? "–" : chart.format(value)));
  });
  const curves = chart.series.map(([, column], index) =>
    svg("g", { class: `series-${index}` }, curve(runs(points, column), x, y, chart.isFilled && !index)));
  const label = `${chart.title}, last ${ago(span_s)}`;
  return html("figure", { class: "card" },
    html("figcaption", {}, html("b", {}, chart.title), html("small", {}, chart.note(recent.at(-1)))),
    html("dl", { class: "legend" }, legend),
    html("div", { class: "plot" },
      html("div", { class: "ticks" }, scale.ticks.map((tick) => html("span", {}, values.length > 0 && chart.format(tick)))),
      svg("svg", { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img", "aria-label": label },
        svg("path", { class: "grid", d: scale.ticks.map((tick) => `M0 ${y(tick)}H${WIDTH}`).join("") }),
        values.length > 0 && curves.reverse()),
      values.length === 0 && html("p", { class: "empty" }, idle),
      html("div", { class: "times" }, html("span", {}, `${ago(span_s)} ago`), html("span", {}, "now"))));
}

function ago(span_s) {
  return `${span_s / 60} min`;
}

// Returns a column's unbroken runs of [time, value].
function runs(points, column) {
  const found = [];
  for (const point of points.filter((each) => each[column] !== null)) {
    if (!(point[TIME] - found.at(-1)?.at(-1)[0] < GAP_S)) found.push([]);
    found.at(-1).push([point[TIME], point[column]]);
  }
  return found;
}

function curve(allRuns, x, y, isFilled) {
  const trace = (run) => run.map(([time_s, value]) => `${x(time_s)} ${y(value)}`).join("L");
  const area = (run) => `M${x(run[0][0])} ${HEIGHT}L${trace(run)}V${HEIGHT}Z`;
  return [
    isFilled && svg("path", { class: "area", d: allRuns.map(area).join("") }),
    svg("path", { class: "line", d: allRuns.map((run) => `M${trace(run)}`).join("") }),
    svg("path", { class: "dots", d: allRuns.map((run) => (run[1] ? "" : `M${trace(run)}h0`)).join("") }),
  ];
}
