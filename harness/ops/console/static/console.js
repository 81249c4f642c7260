// Progressive enhancement: live updates, shortcuts, row selection and focus management. All pages work
// without it. Single keys never act.
"use strict";

const $ = (what, where = document) => where.querySelector(what);
const $$ = (what, where = document) => [...where.querySelectorAll(what)];
const root = document.body.dataset.root;

// -- times in the viewer's zone ---------------------------------------------------------------------------------------

const zone = Intl.DateTimeFormat().resolvedOptions().timeZone;
const kept = document.cookie.match(/(?:^|; )harness_zone=([^;]*)/);
if (zone && (!kept || decodeURIComponent(kept[1]) !== zone)) {
  document.cookie = `harness_zone=${encodeURIComponent(zone)}; path=${root}/; max-age=31536000; samesite=lax`;
  // Without cookies, this would reload forever.
  if (zone !== "UTC" && document.cookie.includes("harness_zone=")) location.reload();
}

function updateTimes() {
  for (const time of $$("time[data-ago]")) {
    const seconds = Math.max(0, Math.round((Date.now() - skew - Date.parse(time.dateTime)) / 1000));
    const text = seconds < 60 ? `${seconds} s ago` : `${Math.floor(seconds / 60)} min ago`;
    if (time.textContent !== text) time.textContent = text;
  }
  for (const time of $$("time[data-in]")) {
    const left = Math.max(0, Math.round((Date.parse(time.dateTime) - Date.now() + skew) / 1000));
    const [minutes, seconds] = [Math.floor(left / 60), left % 60];
    time.textContent = [minutes && `${minutes} min`, minutes < 10 && (seconds || !minutes) && `${seconds} s`].filter(Boolean).join(" ");
  }
  for (const time of $$("time[data-now]")) time.textContent = clock();
}

// -- live -------------------------------------------------------------------------------------------------------------

const fresh = $("#fresh");
const clock = () => new Date(Date.now() - skew).toLocaleTimeString("en-GB");
// How far this machine's clock is ahead of the server's.
const skew = fresh.dataset.now ? Date.now() - Date.parse(fresh.dataset.now) : 0;
let stream = null, lastEventAt = 0, lost = null;

function showStatus(text, kind = "", more = "") {
  const time = document.createElement("span");
  time.className = "wide-only";
  time.textContent = more;
  fresh.replaceChildren(text, time);
  fresh.className = `fresh ${kind}`;
}

// Do not replace a part that has focus, open details or selected text.
const HANDLES = "a, button, input, select, summary, textarea";
const isHeld = (part) => part.contains(document.activeElement) && document.activeElement.matches(HANDLES)
  || $("details[open]", part) !== null || (!getSelection().isCollapsed && part.contains(getSelection().anchorNode));

// Rows added since the page was rendered.
const unseen = new Set();

function updateParts(parts, first) {
  const newest = Math.max(0, ...$$('[id^="live-letter-"]').map((part) => Number(part.id.slice(12))));
  for (const [name, html] of Object.entries(parts)) {
    const part = document.getElementById(`live-${name}`);
    const row = name.match(/^(state|letter)-(\d+)$/);
    if (!part) {
      // Older dead letters move onto the page when others are closed, and are not new.
      if (row && (row[1] === "state" || Number(row[2]) > newest)) unseen.add(row[2]);
    } else if (!isHeld(part)) {
      const made = document.createElement("template");
      made.innerHTML = html;
      if (made.content.textContent.trim() === part.textContent.trim() && !$("svg", made.content)) continue;
      part.replaceChildren(made.content);
      if ($(".acts", part)) htmx.process(part);
      if (!first && !$("svg", part)) {
        part.classList.remove("changed");
        void part.offsetWidth;
        part.classList.add("changed");
      }
    }
  }
  const newer = $("#newer");
  if (newer && unseen.size) {
    newer.innerHTML = `<a href="">${unseen.size} newer</a>`;
    newer.hidden = false;
  }
}

function listen() {
  const address = $("#main").dataset.liveFrom;
  if (stream || document.hidden || !address) return;
  let first = true;
  stream = new EventSource(address);
  stream.addEventListener("parts", (event) => {
    lastEventAt = Date.now();
    lost = null;
    updateParts(JSON.parse(event.data), first);
    first = false;
    showStatus("Live", "", `, ${clock()}`);
  });
  stream.addEventListener("unavailable", () => {
    lastEventAt = Date.now();
    showStatus("Database unavailable", "red");
  });
  stream.onerror = () => {
    // EventSource reconnects automatically, except after an error response.
    if (stream && stream.readyState === EventSource.CLOSED) {
      disconnect();
      setTimeout(listen, 5000);
    }
  };
}

function disconnect() {
  if (stream) stream.close();
  stream = null;
}

lastEventAt = Date.now();
listen();
document.addEventListener("visibilitychange", () => (document.hidden ? disconnect() : listen()));
addEventListener("pagehide", disconnect);
addEventListener("pageshow", listen);
setInterval(() => {
  updateTimes();
  if ($("#main").dataset.liveFrom && !document.hidden && Date.now() - lastEventAt > 10000) {
    lost = lost || new Date(lastEventAt - skew).toLocaleTimeString("en-GB");
    showStatus(`Not live since ${lost}`, "amber");
  }
}, 1000);

// -- confirmations ------- --------------------------------------------------------------------------------------------

let asked = null;

document.addEventListener("htmx:beforeRequest", (event) => {
  const from = event.detail.elt;
  const button = event.detail.requestConfig.triggeringEvent?.submitter;
  if (button) {
    button.setAttribute("aria-busy", "true");
    button.disabled = true;
    button.textContent = `${button.textContent.trim()}…`;
  }
  const open = $(".confirm.open");
  asked = open && from.matches("[data-close]") ? open.dataset.asked.replace("review", "change") : null;
});

// The request failed, so enable the button again.
document.addEventListener("htmx:sendError", () => {
  for (const button of $$("[aria-busy]")) {
    button.removeAttribute("aria-busy");
    button.disabled = false;
  }
  showStatus("No response from the console. Try again", "red");
});

document.addEventListener("htmx:afterSettle", () => {
  const notice = $("#told"), field = $(".confirm.open [autofocus]");
  if (field) field.focus();
  else if (asked) $(`#ask-${asked}`)?.focus();
  else if (notice) {
    notice.focus({ preventScroll: true });
    notice.scrollIntoView({ block: "nearest" });
  }
  asked = null;
  prepare();
  unseen.clear();
  // The URL may have changed, so reconnect the stream.
  disconnect();
  listen();
});

// -- rows -------------------------------------------------------------------------------------------------------------

function updateSelection() {
  const chosen = $$('td input[type="checkbox"]:checked').length;
  for (const button of $$("[data-many]")) {
    button.textContent = `${button.dataset.many} ${chosen || ""}`.trim() + ("asks" in button.dataset ? "…" : button.dataset.suffix ?? "");
    button.disabled = !chosen;
  }
  const notice = $("[data-chosen]");
  if (notice) notice.textContent = chosen ? `${chosen} selected` : "None selected";
}

function prepare() {
  const all = $("[data-all]");
  if (all) all.hidden = false;
  for (const form of $$("[data-filters]")) form.classList.add("auto-submit");
  updateSelection();
}

document.addEventListener("change", (event) => {
  const changed = event.target;
  if (changed.matches("[data-all]")) {
    for (const box of $$('td input[type="checkbox"]')) box.checked = changed.checked;
  }
  if (changed.matches('input[type="checkbox"]')) updateSelection();
  // On a phone the filter is a sheet with a button of its own.
  if (changed.matches("[data-filters] select") && !changed.closest(":popover-open")) changed.form.requestSubmit();
});

// Copy a shortened ID whole. A page that is served over plain HTTP has only the older API.
document.addEventListener("click", async (event) => {
  if (!event.target.matches("[data-copy]")) return;
  const id = event.target.previousElementSibling;
  getSelection().selectAllChildren(id);
  if (!document.execCommand("copy")) await navigator.clipboard.writeText(id.textContent);
  for (const button of $$("[data-copy]")) button.dataset.copy = button === event.target ? "done" : "";
});

// Keep empty fields out of the URL.
document.addEventListener("submit", (event) => {
  if (!event.target.matches("[data-filters]")) return;
  for (const field of event.target.elements) if (field.name && !field.value) field.disabled = true;
}, true);
addEventListener("pageshow", () => $$("[data-filters] :disabled").forEach((field) => (field.disabled = false)));

// -- keys -------------------------------------------------------------------------------------------------------------

const PAGES = { o: "/", b: "/jobs", t: "/trends", d: "/causes", i: "/inbox", w: "/workers", p: "/schedule", s: "/system", a: "/audit" };
let prefixPressedAt = 0;

function step(by) {
  const links = $$("[data-rows] tbody th a").filter((link) => link.closest("th").querySelector("a") === link);
  const row = document.activeElement.closest("tr");
  const here = links.findIndex((link) => link.closest("tr") === row);
  links[Math.min(Math.max(here + by, 0), links.length - 1)]?.focus();
}

document.addEventListener("keydown", (event) => {
  if (event.key === "Escape") {
    $(".confirm.open [data-close]")?.click();
    return;
  }
  if (!("shortcuts" in document.body.dataset) || event.ctrlKey || event.metaKey || event.altKey) return;
  if (event.target.matches("input:not([type=checkbox]), select, textarea")) return;
  const key = event.key;
  if (Date.now() - prefixPressedAt < 1500 && PAGES[key]) location.assign(root + PAGES[key]);
  else if (key === "/") $("#find").focus();
  else if (key === "?") location.assign(`${root}/shortcuts`);
  else if (key === "j" || key === "k") step(key === "j" ? 1 : -1);
  else if (key === "x") $('input[type="checkbox"]', document.activeElement.closest("tr") || document.createElement("p"))?.click();
  else if (key === "r") $('[data-act="replay"], [data-act="probe"], [data-act="replay-one"]')?.focus();
  else if (key === "d") $('[data-act="discard"]')?.focus();
  else {
    prefixPressedAt = key === "g" ? Date.now() : 0;
    return;
  }
  prefixPressedAt = 0;
  event.preventDefault();
});

prepare();
