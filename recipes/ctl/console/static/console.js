// Progressive enhancement: live updates, in-place navigation and local times.
// Every page works without this file too.

import { morph, morphRegion } from "./morph.js";

const main = () => document.getElementById("main");
const parse = (html) => new DOMParser().parseFromString(html, "text/html");

// Live regions

let look;

async function connect() {
  const address = document.body.dataset.worker;
  if ("SharedWorker" in window) {
    const worker = new SharedWorker(address, { type: "module", name: "console" });
    worker.port.onmessage = ({ data }) => take(data);
    look = (what) => worker.port.postMessage(what);
  } else {
    const { Stream } = await import(address);
    const stream = new Stream();
    look = (what) => stream.set(take, what);
  }
  watch();
}

function watch() {
  const { view, digest } = main().dataset;
  const seen = digest && document.visibilityState === "visible";
  look?.(seen ? { view, digest, who: document.body.dataset.who } : null);
}

function take(change) {
  if (change.view && change.view !== main().dataset.view) return;
  for (const [name, html] of Object.entries(change.regions ?? {})) {
    const region = document.getElementById(name);
    const fresh = document.createElement("div");
    fresh.innerHTML = html;
    if (region) morphRegion(region, fresh);
    main().dataset.digest = "old"; // the digest of the loaded page is now stale
  }
  if (change.signedOut) warn("Your session has ended, so this page is out of date. Reload it to sign in again.");
  else if (change.connected === false) warn("The console is unreachable. This page is out of date.");
  else if (change.problem) warn(`This page is out of date: ${change.problem}`);
  else warn("");
  settle();
}

function warn(text) {
  const banner = document.getElementById("banner");
  if (banner.textContent !== text) banner.textContent = text;
  banner.hidden = !text;
}

// Navigation: morph the current page into the new one, keeping shared elements

let loading;

async function visit(address, { push = true, top = 0 } = {}) {
  loading?.abort(); // a late response to an earlier link must not replace this page
  const { signal } = (loading = new AbortController());
  try {
    const answer = await fetch(address, { signal });
    if (!answer.headers.get("Content-Type")?.startsWith("text/html")) {
      answer.body?.cancel();
      throw new TypeError("no page");
    }
    const fresh = parse(await answer.text());
    const held = document.activeElement;
    const target = answer.url + new URL(address).hash; // a response's URL has no fragment
    if (push && target !== location.href) {
      history.replaceState({ top: scrollY }, "");
      history.pushState(null, "", target);
    }
    document.title = fresh.title;
    document.body.dataset.who = fresh.body.dataset.who;
    // Morphing keeps what a field holds, and that belongs to the page that is being left.
    for (const form of main().querySelectorAll("form")) form.remove();
    for (const id of ["nav", "main"]) morph(document.getElementById(id), fresh.getElementById(id));
    settle();
    watch();
    const place = location.hash && document.getElementById(location.hash.slice(1));
    // Keep the user's place in the tree, also when it is laid out below the pane.
    const stays = held?.closest(".tree") && held.checkVisibility();
    if (place) place.scrollIntoView();
    else if (!(push && stays && isBelow(held.closest(".tree")))) scrollTo({ top, behavior: "instant" });
    showChosen();
    if (!stays) (main().querySelector("[autofocus]") ?? main()).focus({ preventScroll: true });
  } catch {
    if (!signal.aborted) location.assign(address); // let the browser display the error
  }
}

document.addEventListener("click", (event) => {
  const link = event.target.closest("a[href]");
  const plain = event.button === 0 && !(event.metaKey || event.ctrlKey || event.shiftKey || event.altKey);
  if (!link || !plain || link.target || link.hasAttribute("download") || link.origin !== location.origin) return;
  if (link.hash && link.pathname + link.search === location.pathname + location.search) return;
  event.preventDefault();
  const nav = document.getElementById("nav");
  if (nav.matches(":popover-open")) nav.hidePopover();
  visit(link.href);
});

// The second click of a double click may hit another button: one that a live update or the next page has put there.
document.addEventListener("click", (event) => {
  if (event.detail > 1 && event.target.closest("form[method=post] button")) event.preventDefault();
});

addEventListener("popstate", ({ state }) => visit(location.href, { push: false, top: state?.top }));
document.addEventListener("visibilitychange", watch);
addEventListener("pagehide", () => look?.(null));
addEventListener("pageshow", watch);

// Search: load batch after batch until the user stops it

async function search() {
  const next = document.getElementById("next");
  if (!next || next.dataset.stop) return;
  next.dataset.stop = "yes";
  const stop = document.createElement("button");
  stop.textContent = "Stop";
  stop.className = "quiet";
  stop.type = "button";
  let stopped = false;
  stop.onclick = () => {
    stopped = true;
    stop.remove();
    next.hidden = false;
  };
  next.hidden = true;
  next.after(stop);
  while (!stopped && next.isConnected) {
    const answer = await fetch(next.href);
    const fresh = parse(await answer.text());
    if (!next.isConnected) return;
    document.getElementById("hits").append(...(fresh.getElementById("hits")?.children ?? []));
    const more = fresh.getElementById("next");
    next.parentElement.querySelector("span").textContent = fresh.querySelector("#progress span")?.textContent ?? "";
    if (!more) return stop.remove(), next.remove();
    next.href = more.href;
  }
}

// The key tree scrolls independently beside the selection; on a phone it is below it

const isBelow = (tree) => getComputedStyle(tree).position !== "sticky";

function showChosen() {
  const chosen = document.querySelector(".tree [aria-current]");
  const tree = chosen?.closest(".tree");
  if (!tree || tree.scrollHeight <= tree.clientHeight) return;
  const { top, bottom } = chosen.getBoundingClientRect();
  const around = tree.getBoundingClientRect();
  if (top < around.top || bottom > around.bottom) tree.scrollTop += top - around.top - tree.clientHeight / 3;
}

// Times

function settle() {
  search();
  document.getElementById("plain")?.toggleAttribute("hidden", isSecureContext);
  for (const time of document.querySelectorAll("time[datetime]:not([data-local])")) {
    const moment = new Date(time.dateTime);
    time.title = time.textContent;
    time.textContent = moment.toLocaleString(undefined, { dateStyle: "medium", timeStyle: "medium" });
    time.dataset.local = "";
  }
}

settle();
showChosen();
// After a form submission, focus the content instead of the menu.
if (main().dataset.answer && !main().querySelector("[autofocus]")) main().focus({ preventScroll: true });
connect();
