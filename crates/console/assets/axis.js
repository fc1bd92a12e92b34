// The time slider above a folder. Nothing changed between two stops, so each position shows the nearest stop to its
// left.

import { $, all, localTime, request, show, showView, viewWith } from "./page.js";

const SUBFOLDERS_AT_ONCE = 3;
const STEPS = { ArrowLeft: -1, ArrowDown: -1, ArrowRight: 1, ArrowUp: 1, PageDown: -10, PageUp: 10 };

let stops = [];
let slider;
/** The most recently requested moment. It is a BigInt, because moments are too large for a Number. */
let wanted;

const shownMoment = () => BigInt($("#listing").dataset.at);

function describe(at) {
  const stop = stops.find((one) => one.at === at);
  const hint = $("#partial") ? "Drag back in time. Not all changes of this folder have marks." : "Drag back in time";
  const text = at === 0n ? hint : [localTime(Number(at >> 16n)), stop?.what].filter(Boolean).join(" · ");
  $("#moment").textContent = text;
  const time = at === 0n ? new Date() : new Date(Number(at >> 16n));
  $("#jump").elements.at.value = new Date(time - time.getTimezoneOffset() * 60_000).toISOString().slice(0, 19);
  $("#time").classList.toggle("past", at !== 0n);
  slider.ariaValueText = at === 0n ? "now" : text;
  $("#axis").style.setProperty("--position", slider.value / slider.max);
}

function indexOf(at) {
  return at === 0n ? stops.length - 1 : Math.max(stops.findLastIndex((stop) => stop.at !== 0n && stop.at <= at), 0);
}

function placeThumb() {
  wanted = shownMoment();
  const [stop, next] = stops.slice(indexOf(wanted));
  slider.value = wanted > stop.at && next ? (stop.position + next.position) / 2 : stop.position;
  describe(wanted);
}

function go(at) {
  describe(at);
  if (at === wanted) return;
  // Add only one history entry, so that the Back button returns to the present instead of visiting each stop.
  if (wanted === 0n) history.pushState(null, "", location.href);
  wanted = at;
  showView(viewWith({ at: at === 0n ? "" : String(at) })).catch(show);
}

function label(ms, span) {
  const time = { hour: "numeric", minute: "2-digit", second: span < 600_000 ? "2-digit" : undefined };
  const isToday = new Date(ms).toDateString() === new Date().toDateString();
  return new Date(ms).toLocaleString(undefined, isToday ? time : { month: "short", day: "numeric", ...time, second: undefined });
}

export async function loadAxis() {
  const { page } = await request($("#time").dataset.axis, { quiet: true });
  $("#axis").replaceChildren(...page.body.children);
  slider = $("#axis input");
  stops = all("#axis [data-at]").map(({ dataset }) => ({ ...dataset, at: BigInt(dataset.at), position: Number(dataset.position) }));
  all("#axis .label").forEach((text, index) => {
    text.textContent = label(Number(text.parentNode.dataset.ms), stops.at(-1).ms - stops[0].ms);
    text.classList.toggle("wide", index % 3 !== 0 || text.parentNode.dataset.position > 650);
  });
  slider.disabled = stops.length === 1;
  slider.addEventListener("input", () => go(stops.findLast((stop) => stop.position <= slider.value).at));
  slider.addEventListener("keydown", (event) => {
    if (!(event.key in STEPS) || event.altKey) return;
    event.preventDefault();
    const stop = stops[Math.min(Math.max(indexOf(wanted) + STEPS[event.key], 0), stops.length - 1)];
    slider.value = stop.position;
    go(stop.at);
  });
  placeThumb();
}

let comparing;

/** Fills in the past size of each subfolder, and whether anything in it has changed since. */
function compareSubfolders() {
  comparing?.abort();
  const { signal } = (comparing = new AbortController());
  const rows = all("[data-inside]");
  const work = async () => {
    for (let row = rows.shift(); row && !signal.aborted; row = rows.shift()) {
      // Ignore an error here. The subfolder's own page explains why it cannot be read.
      const answer = await request(row.dataset.inside, { signal, quiet: true }).catch(() => null);
      if (!answer) continue;
      $(".size", row).replaceChildren(...$(".size", answer.page).childNodes);
      if (row.className) continue;
      $(".since", row).replaceChildren(...$(".since", answer.page).childNodes);
      row.classList.toggle("changed", Boolean($(".changed", row)));
    }
  };
  for (let worker = 0; worker < SUBFOLDERS_AT_ONCE; worker++) work();
}

export function startAxis() {
  document.addEventListener("view", compareSubfolders);
  addEventListener("popstate", () => location.hash || location.reload());
  $("#jump").addEventListener("submit", (event) => {
    event.preventDefault();
    // Include the whole selected second, because displayed times are rounded down to seconds.
    const time = new Date(new Date(event.target.elements.at.value).getTime() + 999);
    location.assign(viewWith({ at: time.toISOString() }));
  });
  compareSubfolders();
  loadAxis().catch(show);
}
