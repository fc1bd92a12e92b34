// Helpers for all pages: requests, errors, times and dialogs. Text from a user is never inserted as HTML here.

export const $ = (selector, within = document) => within.querySelector(selector);
export const all = (selector, within = document) => [...within.querySelectorAll(selector)];
export const token = $("meta[name=token]")?.content ?? "";

const SLOW_MS = 2000;
const UNREACHABLE = ["The console does not answer.", "Check the connection, and whether the console runs. Then reload the page."];

/** An error for the user: what went wrong, and advice on what to do. */
export class Problem extends Error {
  constructor([what, advice], status = 0) {
    super(what);
    Object.assign(this, { advice, status });
  }

  /** Extracts the problem from the HTML of an error page. */
  static of(html, status) {
    const said = all(".problem p", parse(html)).map((line) => line.textContent);
    if (status === 401) return new Problem(["Your sign-in has ended.", "Reload the page and sign in again."], status);
    return new Problem(said.length > 0 ? said : [`The answer was HTTP ${status}.`, "A proxy may have refused the request."], status);
  }

  static unreachable() {
    return new Problem(UNREACHABLE);
  }
}

export function element(tag, className, ...children) {
  const made = Object.assign(document.createElement(tag), { className });
  made.append(...children);
  return made;
}

const full = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "medium" });
export const localTime = (time) => full.format(new Date(time));

export function localize(within) {
  // Skip a file time that the browser cannot parse.
  for (const time of all("time", within)) if (Date.parse(time.dateTime)) time.textContent = localTime(time.dateTime);
  for (const option of all("[data-time]", within)) option.textContent = localTime(Number(option.dataset.time));
  for (const end of all("[data-until]", within)) end.textContent = `until ${new Date(Number(end.dataset.until)).toLocaleTimeString()}`;
}

function parse(html) {
  const page = new DOMParser().parseFromString(html, "text/html");
  localize(page);
  return page;
}

/** Returns the response's page or its redirect target. A slow request shows a notice, unless it is `quiet`. */
export async function request(url, { quiet = false, ...options } = {}) {
  const waiting = element("p", "waiting", "Waiting for the cluster…");
  const timer = quiet ? 0 : setTimeout(() => $(dialog.open ? "#dialog > div" : "#status").append(waiting), SLOW_MS);
  try {
    const answer = await fetch(url, { ...options, headers: { "X-Minfs-Token": token } });
    const html = await answer.text();
    if (!answer.ok) throw Problem.of(html, answer.status);
    return { page: parse(html), location: answer.headers.get("Location") };
  } catch (error) {
    throw error instanceof TypeError ? Problem.unreachable() : error;
  } finally {
    clearTimeout(timer);
    waiting.remove();
  }
}

export function clearProblems() {
  for (const old of all("[data-shown]")) old.remove();
}

/** Shows an error where the user looks: in the dialog, or at the bottom of the window. */
export function show(error) {
  if (error.name === "AbortError") return;
  clearProblems();
  const box = element("div", "problem", element("p", "what", error.message), element("p", "", error.advice ?? ""));
  box.role = "alert";
  box.dataset.shown = "";
  const buttons = dialog.open && $(".buttons", dialog);
  if (buttons) buttons.before(box);
  else $("#status").append(box);
}

/** Replaces the elements that match `selector` with their counterparts in `page`, and keeps the focus. */
export function swap(page, selector) {
  const focused = document.activeElement.getAttribute("href");
  for (const old of all(selector)) {
    const fresh = page.getElementById(old.id);
    if (!fresh || fresh.isEqualNode(old)) continue;
    const hadFocus = old.contains(document.activeElement);
    old.replaceWith(fresh);
    if (hadFocus && focused) all("a", fresh).find((link) => link.getAttribute("href") === focused)?.focus();
  }
}

let showing;

/** Shows another view of the same folder. A new call cancels a call that is still running. */
export async function showView(url, selector = "[data-swap]") {
  showing?.abort();
  showing = new AbortController();
  const { page, location: elsewhere } = await request(url, { signal: showing.signal });
  // There is no listing if the path was a file or a link at that moment, so load the whole page.
  if (!$("#listing", page)) return location.assign(elsewhere ?? url);
  clearProblems();
  swap(page, selector);
  history.replaceState(null, "", url);
  document.dispatchEvent(new Event("view"));
}

/** Returns this folder's URL with changed query parameters. A parameter with an empty value is removed. */
export function viewWith(values) {
  const now = new URLSearchParams(location.search);
  const kept = Object.fromEntries(["path", "at", "filter", "changes", "subfolders", "sort"].map((name) => [name, now.get(name)]));
  const query = new URLSearchParams(Object.entries({ ...kept, ...values }).filter(([, value]) => value));
  return `files?${String(query).replaceAll("%2F", "/")}`;
}

export const dialog = $("#dialog");

export function openDialog(page) {
  clearProblems();
  $("div", dialog).replaceChildren(...$("main", page).children);
  $("h1", dialog).id = "dialog-title";
  showLink(dialog);
  if (!dialog.open) dialog.showModal();
  const first = $("[autofocus]", dialog);
  first?.focus();
  // As in file managers, typing replaces a name and keeps its extension.
  if (first?.name === "name") first.setSelectionRange(0, first.value.replace(/(?<=.)\.[^.]*$/, "").length);
  if (first?.name === "folder") first.setSelectionRange(first.value.length, first.value.length);
}

/** Shows the full URL of a share link. Behind a proxy, only the browser knows the console's address. */
export function showLink(within) {
  const link = $("#link", within);
  if (link) link.textContent = link.href;
}
