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

// -- merging ----------------------------------------------------------------------------------------------------------

// An update leaves these alone: a confirmation applies to what it showed, and no address leads to a rejection.
const KEPT = ".confirm, [data-kept]";

// Nodes with the same key stand for the same thing, so they keep their focus, input and selection.
function keyOf(node) {
  if (node.nodeType !== Node.ELEMENT_NODE) return node.nodeName;
  let name = node.getAttribute("id") || node.getAttribute("href") || node.getAttribute("name") || node.ariaLabel || node.classList[0];
  if (node.matches("option, button, td input")) name = node.value;
  else if (node.matches("tr:not([id])")) name = $("a", node)?.href;
  else if (node.matches("form:not([id])")) name = $$("button, [type=hidden]:not([name=once])", node).map((each) => each.value);
  return `${node.nodeName} ${name}`;
}

// Make `old` equal to `next`, changing as little as possible.
function merge(old, next) {
  if (old.nodeType !== Node.ELEMENT_NODE) {
    if (old.nodeValue !== next.nodeValue) old.nodeValue = next.nodeValue;
    return;
  }
  if (old.matches(KEPT) || old.isEqualNode(next)) return;
  // The user owns `open`, except when the server changes its own choice, which it repeats as `data-open`.
  if (old.hasAttribute("data-open") !== next.hasAttribute("data-open")) old.open = next.open;
  for (const name of new Set([...old.getAttributeNames(), ...next.getAttributeNames()])) {
    const value = next.getAttribute(name);
    // After an action that was not confirmed, its form keeps the token that makes a repeat safe.
    if (old.name === "once" && $("#trouble[data-of-action]:not([hidden])")) continue;
    if (name === "open" || value === old.getAttribute(name)) continue;
    if (value === null) old.removeAttribute(name);
    else old.setAttribute(name, value);
  }
  const unused = new Map();
  for (const child of old.childNodes) unused.set(keyOf(child), [...(unused.get(keyOf(child)) ?? []), child]);
  const pairs = [...next.childNodes].map((child) => [unused.get(keyOf(child))?.shift(), child]);
  const left = [...unused.values()].flat();
  for (const child of left) if (!child.matches?.(KEPT)) child.remove();
  let place = old.firstChild;
  for (const [mine, child] of pairs) {
    while (left.includes(place)) place = place.nextSibling;
    if (mine === place) place = place.nextSibling;
    else old.insertBefore(mine ?? child, place);
    if (mine) merge(mine, child);
  }
}

function update(page) {
  const kept = $$(KEPT), focused = document.activeElement;
  merge($("#main"), $("#main", page));
  for (const each of kept) if (!each.isConnected) $("h1").after(each);
  if (focused !== document.activeElement) focused.focus({ preventScroll: true });
}

// -- live -------------------------------------------------------------------------------------------------------------

const fresh = $("#fresh");
const clock = () => new Date(Date.now() - skew).toLocaleTimeString("en-GB");
// How far this machine's clock is ahead of the server's.
const skew = fresh.dataset.now ? Date.now() - Date.parse(fresh.dataset.now) : 0;
// Milliseconds for which a pointer at rest still counts as aiming.
const AIMING = 10000;
let shownAt = clock(), aimedAt = 0, visits = 0, isVisiting = false;

function showStatus(text, kind = "", more = "") {
  const time = document.createElement("span");
  time.className = "wide-only";
  time.textContent = more;
  fresh.replaceChildren(text, time);
  fresh.className = `fresh ${kind}`;
}

// Return one of the console's pages, or throw an error that says what came instead.
async function load(url, purpose, options = {}) {
  const headers = { "X-Harness-Console": purpose };
  const response = await fetch(url, { headers, ...options }).catch(() => null);
  // A proxy's redirect to its own sign-in page looks like no answer.
  if (!response) throw Object.assign(new Error("The console did not answer."), { signsIn: true });
  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  if ($("#fresh", page)) {
    prepare(page);
    return { page, response };
  }
  let text = `The server answered ${response.status} instead of the console.`;
  if (response.status === 401) text = "Your session has ended.";
  else if ($(".plain-page", page)) text = `${page.title}. ${$(".lead span", page).textContent}`;
  throw Object.assign(new Error(text), { signsIn: response.ok || [401, 403].includes(response.status) });
}

function showTrouble(error, more, isOfAction = false) {
  const trouble = $("#trouble");
  $("span", trouble).textContent = `${error.message} ${more}`;
  $("a", trouble).hidden = !error.signsIn;
  trouble.hidden = false;
  trouble.toggleAttribute("data-of-action", isOfAction);
}

// Finish showing a page whose main part is in place.
function settle(page) {
  document.title = page.title;
  merge($(".top nav"), $(".top nav", page));
  updateSelection();
  shownAt = clock();
  if ($("#main").dataset.liveFrom) showStatus("Live", "", `, ${shownAt}`);
  else showStatus(`As of ${shownAt}`);
}

// Return why the page must not change now: that would move a row or a button that the user is after.
function findHold(page) {
  const targets = (where) => $$("#main :is(tr, a, form, button, td input)", where).filter((each) => !each.closest(KEPT)).map(keyOf).join();
  if (targets(page) === targets(document)) return null;
  if ($("td input:checked")) return "rows are selected";
  return Date.now() - aimedAt < AIMING ? "you point at it" : null;
}

async function refresh() {
  const address = $("#main").dataset.liveFrom, started = Date.now(), visit = visits;
  const isOutdated = () => isVisiting || visit !== visits;
  let wait = 1000;
  if (address && !document.hidden && !isVisiting) {
    const mayReport = () => !isOutdated() && !$("#trouble[data-of-action]:not([hidden])");
    try {
      const { page } = await load(address, "refresh", { signal: AbortSignal.timeout(15000) });
      // A slow page asks less often, which bounds its load on the database.
      wait = Math.min(Math.max(wait, 5 * (Date.now() - started)), 15000);
      if (mayReport()) $("#trouble").hidden = true;
      const hold = findHold(page);
      if (hold && !isOutdated()) showStatus("Paused", "amber", ` while ${hold}`);
      else if (!isOutdated()) {
        update(page);
        settle(page);
      }
    } catch (error) {
      if (mayReport()) showTrouble(error, "This page is no longer updated.");
      showStatus(`Not live since ${shownAt}`, "amber");
      wait = 3000;
    }
  }
  setTimeout(refresh, wait);
}

// Revealed values stay only for as long as the console confirms that this user could reveal them again.
async function guardSecrets() {
  const main = $("#main"), address = main.dataset.maskedAt;
  if (address) {
    try {
      const { page } = await load(address, "refresh", { signal: AbortSignal.timeout(15000) });
      if (!$('[data-act="reveal"]', page)) throw new Error("You can no longer reveal these values.");
    } catch (error) {
      if (main.isConnected) {
        main.replaceChildren();
        delete main.dataset.maskedAt;
        document.title = "Hidden";
        showTrouble(error, "The revealed values were hidden. Reload the page to continue.");
      }
    }
  }
  setTimeout(guardSecrets, 2000);
}

for (const type of ["pointermove", "pointerdown"]) {
  document.addEventListener(type, (event) => (aimedAt = event.target.closest?.("#main :is(tr, a, button)") ? Date.now() : 0));
}
document.documentElement.addEventListener("pointerleave", () => (aimedAt = 0));
if ($("#main").dataset.liveFrom) showStatus("Live", "", `, ${shownAt}`);
setTimeout(refresh, 1000);
setTimeout(guardSecrets, 2000);
setInterval(updateTimes, 1000);

// -- confirmations and actions ----------------------------------------------------------------------------------------

// Show another page in place of this one. If that fails, this one stays as it is, with its input.
async function visit(url, options = {}) {
  if (isVisiting) return;
  isVisiting = true;
  try {
    const { page, response } = await load(url, "visit", options);
    const closed = $(".confirm")?.dataset.asked.replace("review", "change");
    const opened = new Set($$("details[open]:not([data-open]) > summary").map((each) => each.textContent));
    $("#main").replaceWith($("#main", page));
    for (const each of $$("details > summary")) each.parentNode.open ||= opened.has(each.textContent);
    $("#trouble").hidden = true;
    if (!options.method || response.redirected) history.replaceState(null, "", response.url);
    aimedAt = 0;
    settle(page);
    const target = $(".confirm [autofocus]") ?? (options.method ? null : $(`#ask-${closed}`)) ?? $("#told");
    target?.focus();
    if (options.method) $("#told")?.scrollIntoView({ block: "nearest" });
  } catch (error) {
    showTrouble(error, options.method ? "The action was not confirmed. Your input is kept, and it is safe to send it again." : "", true);
  } finally {
    visits += 1;
    isVisiting = false;
  }
}

document.addEventListener("submit", async (event) => {
  const form = event.target, button = event.submitter;
  if (!form.matches("#main form[method=post]:not([data-navigates])")) return;
  event.preventDefault();
  const body = new URLSearchParams(new FormData(form, button));
  button.setAttribute("aria-busy", "true");
  await visit(form.getAttribute("action"), { method: "POST", body });
  button.removeAttribute("aria-busy");
});

document.addEventListener("click", (event) => {
  const link = event.target.closest("a[id^=ask-], a[data-close]");
  if (!link || event.ctrlKey || event.metaKey || event.shiftKey) return;
  event.preventDefault();
  visit(link.href);
});

// -- rows -------------------------------------------------------------------------------------------------------------

function updateSelection(page = document) {
  const chosen = $$('td input[type="checkbox"]:checked', page).length;
  for (const button of $$("[data-many]", page)) {
    button.textContent = `${button.dataset.many} ${chosen || ""}`.trim() + ("asks" in button.dataset ? "…" : button.dataset.suffix ?? "");
    button.disabled = !chosen;
  }
  const notice = $("[data-chosen]", page);
  if (notice) notice.textContent = chosen ? `${chosen} selected` : "None selected";
}

function prepare(page) {
  const all = $("[data-all]", page);
  if (all) all.hidden = false;
  for (const form of $$("[data-filters]", page)) form.classList.add("auto-submit");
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

prepare(document);
updateSelection();
