// Refreshes the cluster page, and plots the request rate and latency from the MetaServers' counters.

import { $, all, clearProblems, dialog, request, show, swap } from "./page.js";

const EVERY_MS = 2000;
const POINTS = 60;
const [WIDTH, HEIGHT] = [120, 40];

function readCounters() {
  const servers = all("#counters i").map(({ dataset }) => [dataset.server, [Number(dataset.requests), Number(dataset.seconds)]]);
  return { at: performance.now(), servers: new Map(servers) };
}

function plot(name, values, text) {
  const top = Math.max(...values) || 1;
  const x = (index) => (values.length < 2 ? 0 : (index * WIDTH) / (values.length - 1));
  const points = values.map((value, index) => `${x(index)},${HEIGHT - 1 - (value / top) * (HEIGHT - 4)}`);
  if (values.length === 1) points.push(points[0].replace("0", WIDTH));
  $(`#${name}-plot polyline`).setAttribute("points", points.join(" "));
  $(`#${name}-plot polygon`).setAttribute("points", [`0,${HEIGHT}`, ...points, `${WIDTH},${HEIGHT}`].join(" "));
  $(`#${name}`).textContent = text;
}

export function startPlots() {
  let last = readCounters();
  let samples = [];
  let isSignedIn = true;
  const sample = () => {
    const now = readCounters();
    let [requests, seconds] = [0, 0];
    for (const [server, counts] of now.servers) {
      const before = last.servers.get(server);
      // A server that has restarted counts from zero.
      if (!before || before[0] > counts[0]) continue;
      requests += counts[0] - before[0];
      seconds += counts[1] - before[1];
    }
    const [rate, ms] = [(requests * 1000) / (now.at - last.at), requests && (seconds * 1000) / requests];
    [last, samples] = [now, [...samples, { rate, ms }].slice(-POINTS)];
    const digits = (value) => value.toLocaleString(undefined, { maximumFractionDigits: value < 10 ? 1 : 0 });
    plot("requests", samples.map((one) => one.rate), `${digits(rate)} a second`);
    plot("latency", samples.map((one) => one.ms), requests ? `${digits(ms)} ms` : "–");
  };
  const refresh = async () => {
    try {
      if (document.hidden || dialog.open) return;
      swap((await request("cluster", { quiet: true })).page, "[data-live]");
      document.body.classList.remove("stale");
      clearProblems();
      sample();
    } catch (error) {
      // Mark the page as stale, so that an old healthy status does not look current.
      document.body.classList.add("stale");
      show(error);
      isSignedIn = error.status !== 401;
    } finally {
      if (isSignedIn) setTimeout(refresh, EVERY_MS);
    }
  };
  setTimeout(refresh, EVERY_MS / 2);
}
