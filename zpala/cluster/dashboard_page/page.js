"use strict";

const COLOURS = 7; // --c0 to --c6 in page.css
const NAMES = "ABCDEFGHIJKLMNOPQRSTUVWXYZ"; // labels of the runs, if there are several
const CHARTS = [
  { key: "return", title: "Training return", about: "last 100 episodes; thin: the node's return; bold: of all nodes together" },
  { key: "metric", title: "Metric", about: "env/: last 100 episodes, eval/: evaluations, losses/: last update; bold: mean" },
  { key: "sps", title: "Speed", about: "env_steps per second of a node; bold: mean" },
  { key: "distance", title: "Distance between models", about: "relative, when two nodes average; bold: mean", log: true },
  ...Object.entries({
    entropy: "Entropy", policy_loss: "Policy loss", value_loss: "Value loss", actor_loss: "Actor loss", critic_loss: "Critic loss", td_loss: "TD loss",
  }).map(([key, title]) => ({ key, title, about: "of a node's last update; bold: mean" })),
];
const STATES = { running: "good", finishing: "good", finished: "good" }; // all others: wait, or bad if there is advice
const SVG = new Set(["svg", "line", "circle", "text", "title"]);
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const hidden = new Set(); // labels of lines
let shown = { x: [], lines: [] };
let runs = 0;

const find = (id) => document.getElementById(id);

function make(tag, attributes, ...children) {
  const element = SVG.has(tag) ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

function number(value) {
  if (value == null) return "–";
  if (value === 0 || Math.abs(value) >= 1) return compact.format(value);
  return Math.abs(value) < 0.001 ? value.toExponential(0) : String(Number(value.toPrecision(2)));
}

function returnOf(runOrNode) {
  const text = number(runOrNode.training_return);
  if (!runOrNode.crashed_share) return text;
  return `${text} (${Math.max(1, Math.round(100 * runOrNode.crashed_share))} % crashed)`;
}

function table(heads, rows) {
  const cells = (row) => row.map((cell, i) => make(i ? "td" : "th", i ? {} : { scope: "row" }, cell));
  return make("table", {},
    make("thead", {}, make("tr", {}, ...heads.map((head) => make("th", { scope: "col" }, head)))),
    make("tbody", {}, ...rows.map((row) => make("tr", {}, ...cells(row)))));
}

// ---- nodes -----------------------------------------------------------------------------------------------------------------------

const kind = (node) => (node.advice ? "bad" : STATES[node.state] || "wait");
const prefix = (index) => (runs > 1 ? `${NAMES[index % NAMES.length]} ` : "");

function showState(state) {
  runs = state.length;
  const alerts = state.flatMap((run, index) => [
    ...(run.problem ? [[`${prefix(index)}${run.name}`, run.problem]] : []),
    ...run.nodes.filter((node) => node.advice).map((node) => [`${prefix(index)}${node.name} ${node.state}`, node.advice]),
  ]);
  const text = JSON.stringify(alerts);
  if (find("alerts").dataset.text !== text) { // a screen reader reads what changes
    find("alerts").dataset.text = text;
    find("alerts").replaceChildren(...alerts.map(([what, advice]) => make("li", {}, make("strong", {}, what), `: ${advice}`)));
    if (!alerts.length) find("alerts").append(make("li", { class: "none" }, "none"));
    document.title = alerts.length ? `(${alerts.length}) zpala` : "zpala";
  }
  find("runs").replaceChildren(...state.map(showRun));
}

function showRun(run, index) {
  const running = run.nodes.filter((node) => node.state === "running").length;
  const facts = {
    "training return": returnOf(run),
    env_steps: number(run.env_steps) + (run.budget ? ` of ${number(run.budget)}` : ""),
    ...(run.seconds_left ? { "time left": `${Math.ceil(run.seconds_left / 60)} min` } : {}),
    SPS: number(run.sps),
    running: `${running} of ${run.nodes.length}`,
  };
  const ofPeers = (...parts) => (run.nodes.length > 1 ? parts : []);
  const rows = run.nodes.map((node) => [
    node.name, make("span", { class: kind(node) }, node.state + (node.reason ? ` (${node.reason})` : "")),
    returnOf(node), number(node.own_env_steps), number(node.sps), ...ofPeers(node.peers.replace(" peers", "") || "–", number(node.distance)),
  ]);
  return make("section", { class: "run", "aria-labelledby": `run${index}` },
    make("h2", { id: `run${index}` }, prefix(index) + run.name),
    make("p", { class: "soft" }, run.facts),
    make("dl", {}, ...Object.entries(facts).map(([name, value]) => make("div", {}, make("dt", {}, name), make("dd", {}, value)))),
    make("div", { class: "parts" },
      make("div", {}, table(["node", "state", "node's return", "env_steps", "SPS", ...ofPeers("peers", "distance")], rows)),
      ...ofPeers(graph(run))));
}

function graph(run) {
  const count = run.nodes.length;
  const place = run.nodes.map((_, i) => [Math.sin((2 * Math.PI * i) / count), -Math.cos((2 * Math.PI * i) / count)]);
  const lines = run.edges.map(([i, j, averaged]) => make("line",
    { x1: 70 * place[i][0], y1: 70 * place[i][1], x2: 70 * place[j][0], y2: 70 * place[j][1], class: averaged ? "averaged" : "" }));
  const dots = run.nodes.map((node, i) => make("circle", { cx: 70 * place[i][0], cy: 70 * place[i][1], r: count > 32 ? 3 : 7, class: kind(node) }));
  const labels = run.nodes.map((node, i) => make("text", {
    x: 84 * place[i][0], y: 84 * place[i][1] + 4,
    "text-anchor": Math.abs(place[i][0]) < 0.1 ? "middle" : place[i][0] > 0 ? "start" : "end",
  }, count > 32 ? "" : node.name));
  const pairs = run.edges.filter((edge) => edge[2]).map(([i, j]) => `${run.nodes[i].name} and ${run.nodes[j].name}`);
  const label = pairs.length ? `These nodes average with each other: ${pairs.join(", ")}` : "No nodes average with each other now";
  return make("figure", {},
    make("svg", { viewBox: "-160 -96 320 192", role: "img", "aria-label": label }, ...lines, ...dots, ...labels),
    make("figcaption", {}, "Blue line: averaged within the last 30 s. Dashed line: may average."));
}

// ---- curves ----------------------------------------------------------------------------------------------------------------------

const css = (name) => getComputedStyle(document.documentElement).getPropertyValue(name).trim();
const several = () => shown.lines.some((line) => line.run > 0);
const label = (line) => (several() ? `run ${NAMES[line.run % NAMES.length]}` : line.node || "all nodes");
const title = (line) => (several() ? `${NAMES[line.run % NAMES.length]} ${line.node}`.trim() : line.node || "all nodes");

function colour(line) { // one colour per node if a single run is shown, otherwise one per run
  if (several()) return `c${line.run % COLOURS}`;
  return line.node ? `c${shown.lines.indexOf(line) % COLOURS}` : "text";
}

function summary(chart, at) {
  const newest = (values) => values.findLast((value) => value != null);
  const lines = shown.lines.filter((line) => !line.node || shown.lines.length < 10);
  const values = lines.map((line) => `${title(line)} ${number(at == null ? newest(line[chart.key]) : line[chart.key][at])}`);
  return `${at == null ? "now" : `at ${number(shown.x[at])}`}: ${values.join(", ")}`;
}

function describe(chart, at) {
  chart.text.textContent = summary(chart, at);
  if (at == null) chart.place.setAttribute("aria-label", `${chart.title}, ${chart.about}; ${summary(chart)}`);
}

function values(chart) { // the chart as a table, while it is open
  if (!chart.details.open) return;
  const rows = [0, 1, 2, 3, 4, 5, 6, 7].map((i) => Math.round((i * (shown.x.length - 1)) / 7));
  const name = find("x").selectedOptions[0].textContent;
  chart.details.replaceChildren(chart.details.firstChild, table([name, ...shown.lines.map(title)],
    rows.map((i) => [number(shown.x[i]), ...shown.lines.map((line) => number(line[chart.key][i]))])));
}

const decades = (_, low, high) => { // The log axis spans at most four decades, because two nodes that have just averaged are almost equal
  const top = Math.ceil(Math.log10(high));
  return [10 ** Math.max(Math.floor(Math.log10(low)), top - 4), 10 ** top];
};
const powers = (_, axis, low, high) => {
  const first = Math.round(Math.log10(low));
  return Array.from({ length: Math.round(Math.log10(high)) - first + 1 }, (_, i) => 10 ** (first + i));
};

function plot(chart, data) {
  const axis = { stroke: () => css("--soft"), grid: { stroke: () => css("--rule"), width: 1 }, ticks: { stroke: () => css("--rule"), width: 1 } };
  const format = (_, splits) => splits.map((value) => (value == null ? "" : number(value)));
  const stroke = (name, alpha) => () => css(`--${name}`) + alpha; // evaluated again when the colour scheme changes
  const series = shown.lines.map((line) => ({
    stroke: stroke(colour(line), several() && line.node ? "80" : ""),
    width: line.node ? 1.3 : 2.6,
    dash: line.node === "controller" ? [6, 4] : [],
    points: { show: false },
    show: !hidden.has(label(line)),
  }));
  return new uPlot({
    width: chart.place.clientWidth, height: 240, legend: { show: false },
    cursor: { drag: { x: false, y: false }, sync: { key: "x" } },
    scales: { x: { time: false }, y: chart.log ? { distr: 3, range: decades } : {} },
    axes: [{ ...axis, values: format }, { ...axis, values: format, size: 56, ...(chart.log ? { splits: powers } : {}) }],
    series: [{}, ...series],
    hooks: { setCursor: [(u) => describe(chart, u.cursor.idx)] },
  }, data, chart.place);
}

function showLines(data) {
  const names = (lines) => JSON.stringify(lines.map((line) => [line.run, line.node]));
  const same = names(data.lines) === names(shown.lines);
  shown = data;
  if (!same) showLegend();
  showMetrics(data.metrics);
  for (const chart of CHARTS) {
    const columns = data.lines.map((line) => (chart.log ? line[chart.key].map((value) => (value > 0 ? value : null)) : line[chart.key]));
    chart.figure.hidden = !columns.some((column) => column.some((value) => value != null));
    if (!same || chart.figure.hidden) {
      chart.plot?.destroy();
      chart.plot = null;
    }
    if (chart.figure.hidden) continue;
    if (chart.plot) chart.plot.setData([data.x, ...columns]);
    else chart.plot = plot(chart, [data.x, ...columns]);
    describe(chart);
    values(chart);
  }
}

function showMetrics(names) { // fills the menu from which the user chooses a metric
  const select = find("metric");
  if (names.join(" ") === [...select.options].map((option) => option.value).join(" ")) return;
  const chosen = select.value;
  select.replaceChildren(...names.map((name) => make("option", { value: name }, name)));
  if (names.includes(chosen)) select.value = chosen;
  select.parentElement.hidden = !names.length;
}

function showLegend() {
  const entries = new Map(shown.lines.map((line) => [label(line), colour(line)]));
  find("legend").replaceChildren(find("legend").firstChild, ...[...entries].map(([name, line]) => {
    const box = make("input", { type: "checkbox" });
    box.checked = !hidden.has(name);
    box.addEventListener("change", () => {
      if (box.checked) hidden.delete(name); else hidden.add(name);
      for (const { plot: chart } of CHARTS) {
        shown.lines.forEach((one, i) => { if (label(one) === name) chart?.setSeries(i + 1, { show: box.checked }); });
      }
    });
    return make("label", {}, box, make("i", { class: line }), name);
  }));
}

for (const chart of CHARTS) {
  chart.place = make("div", { class: "plot", role: "img", "aria-label": chart.title });
  chart.text = make("p", { class: "soft" });
  chart.details = make("details", {}, make("summary", {}, "Values"));
  chart.details.addEventListener("toggle", () => values(chart));
  chart.figure = make("figure", {}, make("h3", {}, chart.title), make("figcaption", {}, chart.about), chart.place, chart.text, chart.details);
  chart.figure.hidden = true;
  find("charts").append(chart.figure);
  new ResizeObserver(() => chart.plot?.setSize({ width: chart.place.clientWidth, height: 240 })).observe(chart.place);
}

// ---- polling ---------------------------------------------------------------------------------------------------------------------

async function load(address, show) {
  let text = "live";
  try {
    const response = await fetch(address);
    show(await response.json());
  } catch (error) {
    console.error(error);
    text = "no connection to zpala dashboard; is it still running?";
  }
  if (find("connection").textContent !== text) find("connection").textContent = text;
  find("connection").className = text === "live" ? "" : "bad";
}

async function follow(address, show, pause) {
  const began = performance.now();
  await load(address(), show);
  setTimeout(follow, Math.max(pause, 5 * (performance.now() - began)), address, show, pause); // less often if it takes long
}

const lines = () => `lines.json?x=${find("x").value}&metric=${encodeURIComponent(find("metric").value)}`;
for (const id of ["x", "metric"]) find(id).addEventListener("change", () => load(lines(), showLines));
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => CHARTS.forEach((chart) => chart.plot?.redraw(false)));
follow(() => "state.json", showState, 1000);
follow(lines, showLines, 3000);
