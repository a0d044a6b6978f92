// The console's only script. It refreshes a page in place, sends forms to the JSON API, and remembers the theme.
// It builds no markup: all HTML comes from the server, which escapes it.
"use strict";

const root = document.documentElement;
const byId = (id) => document.getElementById(id);
if (localStorage.theme) root.dataset.theme = localStorage.theme;

// --- Refreshing ---

let timer, request, isPaused = false;

function schedule() {
  clearTimeout(timer);
  const pause = Number(byId("live").dataset.refresh);
  if (!pause || isPaused || document.hidden) return;
  // A refresh would take away the text that somebody is about to copy.
  timer = setTimeout(() => (getSelection().type === "Range" ? schedule() : refresh()), pause);
}

async function refresh() {
  clearTimeout(timer);
  request?.abort();
  const { signal } = (request = new AbortController());
  try {
    const response = await fetch(location.href, { signal });
    const fresh = new DOMParser().parseFromString(await response.text(), "text/html").getElementById("live");
    if (response.status === 401 || !fresh) return location.reload();
    merge(byId("live"), fresh);
  } catch {
    if (!signal.aborted) byId("offline").hidden = false;
    return signal.aborted || schedule();
  }
  byId("offline").hidden = true;
  schedule();
}

// Makes `old` look like `fresh`. It keeps nodes where it can, and with them the focus, open details and typed text.
function merge(old, fresh) {
  if (old.nodeType !== Node.ELEMENT_NODE) {
    if (old.nodeValue !== fresh.nodeValue) old.nodeValue = fresh.nodeValue;
    return;
  }
  if (old.isEqualNode(fresh) || old.matches("[data-fixed], form:has(input)")) return;
  if (old.matches("[data-flash]") && old.textContent !== fresh.textContent) {
    old.animate({ backgroundColor: ["#e8b93155", "transparent"] }, 2500);
  }
  for (const name of old.getAttributeNames()) {
    if (name !== "open" && !fresh.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (name !== "open" && old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  const children = [...fresh.childNodes];
  const ids = new Set(children.map((child) => child.id));
  for (const child of [...old.children]) if (child.id && !ids.has(child.id)) child.remove();
  let next = old.firstChild;
  for (const child of children) {
    const known = child.id ? [...old.children].find((it) => it.id === child.id) : !next?.id && next;
    const isKept = known && known.nodeName === child.nodeName;
    if (isKept) merge(known, child);
    if (known && known === next) {
      next = next.nextSibling;
      if (!isKept) known.replaceWith(child);
    } else {
      old.insertBefore(isKept ? known : child, next);
    }
  }
  while (next) {
    const stale = next;
    next = next.nextSibling;
    stale.remove();
  }
}

// --- Forms ---
//
// data-api      the method and the path
// data-body     JSON to which the fields are added; empty fields are left out, or are null with data-null
// data-in       on a field: the object that it belongs in
// data-pairs    on a field: its lines are "key: value"
// data-confirm  a question to ask first
// data-then     the page to open afterwards, with {field} replaced; empty for this one. Without it the page refreshes.

function bodyOf(form) {
  const body = JSON.parse(form.dataset.body ?? "{}");
  for (const { name, value, type, dataset } of form.querySelectorAll("[name]")) {
    if (value === "" && !("null" in dataset)) continue;
    const parent = dataset.in ? (body[dataset.in] ??= {}) : body;
    if ("pairs" in dataset) {
      const pairs = value.split("\n").filter((line) => line.trim()).map((line) => line.match(/^([^:]*)(?:: ?(.*))?/));
      parent[name] = pairs.map(([, key, value]) => ({ key, value }));
    } else {
      parent[name] = value === "" ? null : type === "number" ? Number(value) : value;
    }
  }
  return body;
}

let toastTimer;

function toast(text) {
  byId("toast").value = text;
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => (byId("toast").value = ""), 5000);
}

document.addEventListener("submit", async (event) => {
  const form = event.target;
  const { api, then, confirm: question } = form.dataset;
  if (!api) return;
  event.preventDefault();
  if (form.ariaBusy || (question && !confirm(question))) return;
  const [method, path] = api.split(" ");
  const body = bodyOf(form);
  const output = form.querySelector("output");
  const fail = (text) => (output ? (output.value = text) : toast(text));
  if (output) output.value = "";
  form.ariaBusy = "true";
  const silence = { error: "The console did not respond. The change may have happened nevertheless." };
  const send = (body) =>
    fetch(path, { method, headers: { "content-type": "application/json" }, body: JSON.stringify(body) })
      .then(async (response) => ({ ...(await response.json()), needsForce: response.status === 428 }))
      .catch(() => silence);
  let result = await send(body);
  if (result.needsForce && confirm(`Warning: ${result.error}. Go on?`)) result = await send({ ...body, force: true });
  form.ariaBusy = null;
  if (result.error) return fail(result.error);
  if (then === undefined) {
    toast(result.message);
    return refresh();
  }
  sessionStorage.message = result.message;
  if (then) location.assign(then.replace(/\{(\w+)\}/, (_, name) => encodeURIComponent(body[name])));
  else location.reload();
});

// --- Start ---

document.addEventListener("visibilitychange", () => {
  if (!document.hidden && !isPaused && byId("live").dataset.refresh) refresh();
  else schedule();
});

document.addEventListener("click", ({ target }) => {
  if (target.id === "theme") {
    const current = root.dataset.theme ?? (matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light");
    localStorage.theme = root.dataset.theme = current === "dark" ? "light" : "dark";
  } else if (target.id === "pause") {
    isPaused = target.classList.toggle("paused");
    target.textContent = isPaused ? "Paused" : "Live";
    if (isPaused) schedule();
    else refresh();
  }
});

document.addEventListener("DOMContentLoaded", () => {
  if (sessionStorage.message) toast(sessionStorage.message);
  delete sessionStorage.message;
  schedule();
});
