// Opens links and forms as dialogs, and starts the scripts that a page needs. Without JavaScript, each dialog is a
// separate page.

import { startAxis } from "./axis.js";
import { $, all, clearProblems, dialog, localize, openDialog, request, show, showLink, showView, viewWith } from "./page.js";
import { startPlots } from "./plots.js";
import { startUploads } from "./upload.js";

const TYPING_MS = 200;

async function copy(button) {
  const text = button.previousElementSibling;
  getSelection().selectAllChildren(text);
  // `navigator.clipboard` exists only over TLS and on localhost, so fall back to `execCommand`.
  const copied = await navigator.clipboard?.writeText(text.textContent).then(() => true, () => false);
  button.textContent = copied || document.execCommand("copy") ? "Copied" : "Press Ctrl+C";
}

document.addEventListener("click", (event) => {
  const target = event.target.closest("a, button");
  if (event.target.closest("#status")) clearProblems();
  if (!target || event.ctrlKey || event.metaKey || event.shiftKey) return;
  if (target.matches("dialog [data-close]")) {
    event.preventDefault();
    dialog.close();
  } else if (target.matches("a[data-dialog]")) {
    event.preventDefault();
    request(target.href).then(({ page }) => openDialog(page)).catch(show);
  } else if (target.matches("[data-copy]")) {
    copy(target);
  }
});

dialog.addEventListener("close", () => {
  if ($("[data-changed]", dialog)) location.reload();
  // Clear the dialog, so that a secret that it has shown does not stay in the page.
  $("div", dialog).replaceChildren();
});

async function submit(form, button) {
  const action = button?.getAttribute("formaction") ?? form.getAttribute("action");
  const values = new URLSearchParams(new FormData(form, button));
  form.ariaBusy = "true";
  try {
    const answer = await request(action, { method: "post", body: values });
    if (answer.location) location.assign(answer.location);
    else openDialog(answer.page);
  } finally {
    form.ariaBusy = null;
  }
}

document.addEventListener("submit", (event) => {
  const form = event.target;
  if (form.matches("[data-plain]") || form.method !== "post") return;
  event.preventDefault();
  const question = event.submitter?.dataset.confirm ?? form.dataset.confirm;
  if (form.ariaBusy || (question && !confirm(question))) return;
  submit(form, event.submitter).catch(show);
});

function showSelection() {
  if (!$("#selection")) return;
  const boxes = all("#rows [name=item]");
  const count = boxes.filter((box) => box.checked).length;
  $("#selection").hidden = count === 0;
  $("#selected").textContent = `${count} selected`;
  $("[data-one]").disabled = count !== 1;
  if ($("#all")) Object.assign($("#all"), { checked: count === boxes.length, indeterminate: count > 0 && count < boxes.length });
}

let typing;

document.addEventListener("input", ({ target }) => {
  if (target.id === "all") for (const box of all("[name=item]")) box.checked = target.checked;
  if (target.matches("#all, [name=item]")) showSelection();
  if (target.closest("#filter")) {
    const values = new FormData(target.form);
    const url = viewWith(Object.fromEntries(["filter", "changes", "subfolders", "sort"].map((name) => [name, values.get(name)])));
    clearTimeout(typing);
    typing = setTimeout(() => showView(url, "#rows").catch(show), TYPING_MS);
  }
});

document.addEventListener("toggle", ({ target }) => target.open && $("input", target)?.select(), true);
document.addEventListener("view", showSelection);

localize(document);
showLink(document);
showSelection();
if ($("#time")) {
  startAxis();
  startUploads();
}
if ($("#counters")) startPlots();
