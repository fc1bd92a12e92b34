// Uploads of files and folders that are dropped or chosen. The browser streams each file from its disk.

import { loadAxis } from "./axis.js";
import { $, Problem, all, element, request, show, showView, token, viewWith } from "./page.js";

const AT_ONCE = 4;
/** Larger files are checked with the server first, because a browser sends a whole file before it reads an error. */
const SMALL = 1 << 20;
const SHOWN_ERRORS = 20;
const EXISTS = 409;

/** The running uploads. Newly dropped files wait until the earlier ones are done. */
let batch = null;

function size(bytes) {
  const power = Math.min(Math.floor(Math.log2(Math.max(bytes, 1)) / 10), 4);
  return `${(bytes / 1024 ** power).toFixed(power === 0 ? 0 : 1)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

function showProgress() {
  const { files, done, bytes, sent } = batch;
  $("#upload-state").textContent = "Uploading";
  $("#upload-detail").textContent = `${done} of ${files} files · ${size(sent)} of ${size(bytes)}`;
  Object.assign($("#upload-progress"), { max: bytes + files || 1, value: sent + done });
}

function fail(path, error) {
  if (error.name === "AbortError" || ++batch.failed > SHOWN_ERRORS) return;
  $("#upload-errors").append(element("li", "", element("strong", "", path), `: ${error.message} ${error.advice ?? ""}`));
}

/** Asks whether to replace existing files. The user is asked only once for each batch. */
function mayReplace(path) {
  const question = $("#upload-question");
  batch.replaces ??= new Promise((resolve) => {
    $("p", question).textContent = `“${path}” exists already. If you replace it, its version stays in the past.`;
    question.hidden = false;
    for (const button of all("button", question)) button.onclick = () => resolve(button.value === "replace");
    batch.stop.signal.addEventListener("abort", () => resolve(false));
    $("button", question).focus();
  }).finally(() => (question.hidden = true));
  return batch.replaces;
}

function put(url, file) {
  const upload = new XMLHttpRequest();
  const abort = () => upload.abort();
  let counted = 0;
  const count = (bytes) => {
    batch.sent += bytes - counted;
    counted = bytes;
    showProgress();
  };
  return new Promise((resolve, reject) => {
    batch.stop.signal.throwIfAborted();
    upload.open("PUT", url);
    upload.setRequestHeader("X-Minfs-Token", token);
    upload.upload.onprogress = (event) => count(event.loaded);
    upload.onload = () => (upload.status === 204 ? resolve() : reject(Problem.of(upload.responseText, upload.status)));
    upload.onerror = () => reject(new Problem(["the upload broke off.", "Check the connection and the local file, and upload it again."]));
    upload.onabort = () => reject(batch.stop.signal.reason);
    batch.stop.signal.addEventListener("abort", abort);
    upload.send(file);
  }).finally(() => {
    batch.stop.signal.removeEventListener("abort", abort);
    count(0);
  });
}

async function uploadFile(base, { path, file }) {
  const send = async (more) => {
    const url = `${base}/${encodeURIComponent(path)}&size=${file.size}&modified=${file.lastModified}${more}`;
    if (file.size > SMALL) await request(`prepare-${url}`, { method: "POST", signal: batch.stop.signal });
    await put(url, file);
  };
  try {
    await send("");
  } catch (error) {
    if (error.status !== EXISTS) throw error;
    if (!(await mayReplace(path))) return void batch.skipped++;
    await send("&replace=1");
  }
  batch.stored++;
}

async function uploadAll(base, { folders, files }) {
  const { signal } = batch.stop;
  for (const path of folders) {
    await request(`prepare-${base}/${encodeURIComponent(path)}`, { method: "POST", signal }).catch((error) => fail(path, error));
  }
  const waiting = files.values();
  const work = async () => {
    for (const one of waiting) {
      if (signal.aborted) return;
      await uploadFile(base, one).catch((error) => fail(one.path, error));
      batch.done++;
      batch.sent += one.file.size;
      showProgress();
    }
  };
  await Promise.all(Array.from({ length: AT_ONCE }, work));
}

async function finish() {
  const { stored, skipped, failed, stop } = batch;
  batch = null;
  await showView(viewWith({})).then(loadAxis).catch(show);
  if (batch) return;
  const counts = [`${stored} uploaded`, skipped && `${skipped} skipped`, failed && `${failed} failed`];
  $("#upload-state").textContent = stop.signal.aborted ? "Upload cancelled" : failed ? "Upload incomplete" : "Upload complete";
  $("#upload-detail").textContent = counts.filter(Boolean).join(" · ");
  $("#upload-end").textContent = "Close";
}

/** Queues uploads. `found` returns the folders (parents first) and the files to upload. */
function add(found) {
  const base = $("#listing").dataset.upload;
  if (!base) return show(new Problem(["The past cannot be changed.", "Go back to now, and upload again."]));
  if (!batch) {
    batch = { files: 0, done: 0, bytes: 0, sent: 0, stored: 0, skipped: 0, failed: 0, stop: new AbortController(), last: Promise.resolve() };
    $("#upload-errors").replaceChildren();
    $("#upload-end").textContent = "Cancel";
    $("#uploads").hidden = false;
    showProgress();
  }
  const counted = found().then((tree) => {
    batch.files += tree.files.length;
    batch.bytes += tree.files.reduce((sum, { file }) => sum + file.size, 0);
    return tree;
  });
  const last = (batch.last = batch.last.then(async () => uploadAll(base, await counted)).catch((error) => fail("The upload", error)));
  last.then(() => batch.last === last && finish());
}

async function readEntry(entry, tree) {
  const path = entry.fullPath.slice(1);
  const call = (object, method) => new Promise((resolve, reject) => object[method](resolve, reject));
  try {
    if (entry.isFile) return void tree.files.push({ path, file: await call(entry, "file") });
    tree.folders.push(path);
    // `readEntries` returns a folder's entries in batches, so call it until it returns none.
    const reader = entry.createReader();
    for (let part; (part = await call(reader, "readEntries")).length > 0; ) {
      for (const child of part) await readEntry(child, tree);
    }
  } catch (error) {
    fail(path, error);
  }
}

function dropped(items) {
  // The dropped items are accessible only while the drop event is being handled.
  const tops = [...items].filter((item) => item.kind === "file").map((item) => [item.webkitGetAsEntry(), item.getAsFile()]);
  add(async () => {
    const tree = { folders: [], files: [] };
    for (const [entry, file] of tops) {
      if (entry) await readEntry(entry, tree);
      else tree.files.push({ path: file.name, file });
    }
    return tree;
  });
}

function chosen(input) {
  const files = [...input.files].map((file) => ({ path: file.webkitRelativePath || file.name, file }));
  const above = ({ path }) => [...path.matchAll(/\//g)].map((slash) => path.slice(0, slash.index));
  input.value = "";
  add(async () => ({ folders: new Set(files.flatMap(above)), files }));
}

export function startUploads() {
  const hasFiles = (event) => event.dataTransfer.types.includes("Files");
  // Cancel both events. A drop can follow either one, and the browser opens the file itself unless that event was
  // cancelled.
  for (const kind of ["dragenter", "dragover"]) {
    addEventListener(kind, (event) => {
      if (!hasFiles(event)) return;
      event.preventDefault();
      document.body.classList.add("dropping");
    });
  }
  addEventListener("dragleave", (event) => event.relatedTarget || document.body.classList.remove("dropping"));
  addEventListener("drop", (event) => {
    if (!hasFiles(event)) return;
    event.preventDefault();
    document.body.classList.remove("dropping");
    dropped(event.dataTransfer.items);
  });
  addEventListener("beforeunload", (event) => batch && event.preventDefault());
  document.addEventListener("click", ({ target }) => document.getElementById(target.closest("[data-pick]")?.dataset.pick)?.click());
  for (const input of all("input[type=file]")) input.addEventListener("change", () => chosen(input));
  $("#upload-end").addEventListener("click", () => (batch ? batch.stop.abort() : ($("#uploads").hidden = true)));
}
