// Fetches the page again and replaces its [data-live] parts. Pages also work without this script.
const toggle = document.getElementById("refresh");
const stale = document.getElementById("stale");
const PAUSED = "It is not refreshed while text is selected.";
let pressed = false; // Replacing a link between press and release would lose the click.

toggle.hidden = false;
onpointerdown = onpointerup = onpointermove = (event) => (pressed = event.buttons > 0);
onpointercancel = () => (pressed = false);

const isSuspended = () => !toggle.control.checked || pressed || document.hidden;

// Replacing such a part would clear the text that the user is about to copy.
const hasSelection = (part) =>
  !getSelection().isCollapsed && getSelection().containsNode(part, true);

function replace(part, fresh) {
  const links = [...part.querySelectorAll("a")];
  const focused = links.indexOf(document.activeElement);
  const scrolled = [...part.querySelectorAll(".scroll")].map((box) => box.scrollLeft);
  part.replaceChildren(...fresh.childNodes);
  part.querySelectorAll(".scroll").forEach((box, i) => (box.scrollLeft = scrolled[i] ?? 0));
  if (focused < 0) return;
  const newLinks = [...part.querySelectorAll("a")];
  const same = [newLinks[focused], ...newLinks].find((link) => link?.href === links[focused].href);
  (same ?? newLinks[focused])?.focus({ preventScroll: true });
}

// Returns the reason why the page is out of date, or "" if it is current.
async function refresh() {
  const signal = AbortSignal.timeout(15000);
  const response = await fetch(location.href, { headers: { "X-Refresh": "1" }, signal });
  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  const parts = [...document.querySelectorAll("[data-live]")];
  if (parts.some((part) => !page.getElementById(part.id))) {
    if (response.status >= 500) return page.getElementById("error").textContent;
    location.reload();
    return "";
  }
  if (isSuspended()) return "";
  const changed = parts.filter((part) => !part.isEqualNode(page.getElementById(part.id)));
  const isPaused = changed.some(hasSelection);
  // The header's verdict stays current, but the time of the page does not.
  for (const part of changed) {
    if (!isPaused || part.id === "state") replace(part, page.getElementById(part.id));
  }
  return isPaused ? PAUSED : "";
}

async function tick() {
  if (!isSuspended()) {
    const reason = await refresh().catch(() => "The console is not responding.");
    const text = `This page is out of date. ${reason}`;
    if (stale.textContent !== text) stale.textContent = text;
    stale.hidden = !reason;
    stale.classList.toggle("paused", reason === PAUSED);
  }
  setTimeout(tick, 1000 * document.body.dataset.refresh);
}

setTimeout(tick, 1000 * document.body.dataset.refresh);
