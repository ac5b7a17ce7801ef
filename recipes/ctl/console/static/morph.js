// Morphs the DOM into new markup with minimal changes, preserving the user's state
// (input, selection, open folders). Elements are matched by id or data-key.

const name = (node) => (node.nodeType === Node.ELEMENT_NODE ? node.id || node.dataset.key : "") || "";

const alike = (a, b) => a.nodeType === b.nodeType && a.nodeName === b.nodeName && name(a) === name(b);

const KEPT = new Set(["open", "data-began"]); // attributes owned by the user or by scripts

// Identifies a link, button or field by its row and its text without digits.
const purpose = (element) =>
  JSON.stringify([
    element.nodeName,
    element.closest("[data-key]")?.dataset.key,
    element.getAttribute("name"),
    element.getAttribute("value"),
    element.matches("a, button, summary") && element.textContent.replace(/[\d,]/g, ""),
  ]);

// Like morphChildren, but keeps focus on the same control even if it is moved or recreated. If it is gone,
// focus moves to the region: Enter must not press another button that took its place.
export function morphRegion(region, fresh) {
  const held = document.activeElement;
  const wanted = region !== held && region.contains(held) && purpose(held);
  const chosen = new Map([...region.querySelectorAll("[type=radio]:checked")].map((one) => [one.name, one.value]));
  morphChildren(region, fresh);
  // The new markup checks its own defaults, which would replace the user's choice.
  for (const radio of region.querySelectorAll("[type=radio]")) {
    if (chosen.has(radio.name)) radio.checked = chosen.get(radio.name) === radio.value;
  }
  if (!wanted) return;
  const heir = [held, ...region.querySelectorAll(held.localName)].find((one) => one.isConnected && purpose(one) === wanted);
  if (!heir) region.tabIndex = -1;
  (heir ?? region).focus({ preventScroll: true });
}

export function morph(old, fresh) {
  if (old.nodeType !== Node.ELEMENT_NODE) {
    if (old.data !== fresh.data) old.data = fresh.data;
    return;
  }
  if ("draft" in old.dataset) return; // input that the server has rejected, and that the user is correcting
  for (const { name, value } of fresh.attributes) {
    if (!KEPT.has(name) && old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  for (const { name } of [...old.attributes]) {
    if (!KEPT.has(name) && !fresh.hasAttribute(name)) old.removeAttribute(name);
  }
  if (old.matches("input, textarea, select")) return; // preserve user input
  if ("keep" in old.dataset && !fresh.firstElementChild) return; // loaded client-side
  morphChildren(old, fresh);
}

function morphChildren(old, fresh) {
  // Remove old nodes first. Otherwise their later siblings would be moved, and lose focus and selection.
  const staying = new Set([...fresh.childNodes].map(name));
  const named = new Map();
  for (const child of [...old.childNodes].filter(name)) {
    if (staying.has(name(child))) named.set(name(child), child);
    else child.remove();
  }
  let place = old.firstChild;
  for (const wanted of [...fresh.childNodes]) {
    let found = name(wanted) ? named.get(name(wanted)) : place;
    if (found && !alike(found, wanted)) found = null;
    if (found) {
      named.delete(name(found)); // a duplicate key gets a new element
      if (found === place) place = place.nextSibling;
      else old.insertBefore(found, place);
      morph(found, wanted);
    } else {
      old.insertBefore(wanted, place);
    }
  }
  while (place) {
    const next = place.nextSibling;
    place.remove();
    place = next;
  }
}
