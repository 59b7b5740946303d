// Live updates. The server renders everything: an event only causes the page to be fetched again and merged.

const MIN_INTERVAL_MS = 300;
// Polling detects what sends no event, such as a lost leader or a silently dropped connection.
const POLL_MS = 4000;
const TIMEOUT_MS = 8000;

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
let updatedAt = new Date();
let outdated = true;
let submitting = false;

// Updates `current` in place, so that focus, scroll positions, open sections and typed input survive.
function merge(current, next) {
  if (current.nodeType !== Node.ELEMENT_NODE) {
    if (current.nodeValue !== next.nodeValue) current.nodeValue = next.nodeValue;
    return;
  }
  if (current.hasAttribute("data-input") || current.isEqualNode(next)) return;
  for (const name of current.getAttributeNames()) {
    if (name !== "open" && !next.hasAttribute(name)) current.removeAttribute(name);
  }
  for (const { name, value } of next.attributes) {
    if (current.getAttribute(name) !== value) current.setAttribute(name, value);
  }
  const unmatched = [...current.childNodes].filter((node) => !node.hasAttribute?.("data-keep"));
  for (const child of [...next.childNodes]) {
    const matches = (node) => node.nodeName === child.nodeName && node.id === child.id;
    // Only an element with an ID may be matched further ahead.
    const index = (child.id ? unmatched : unmatched.slice(0, 1)).findIndex(matches);
    if (index < 0) {
      current.insertBefore(child, unmatched[0] ?? null);
    } else {
      for (const node of unmatched.splice(0, index)) node.remove();
      merge(unmatched.shift(), child);
    }
  }
  for (const node of unmatched) node.remove();
}

function showStatus(label, tone, problem) {
  Object.assign(document.getElementById("connection"), { textContent: label, className: tone });
  const banner = document.getElementById("offline");
  const text = problem ? `${problem} This page shows data from ${updatedAt.toLocaleTimeString()}. Retrying…` : "";
  banner.hidden = !problem;
  if (banner.textContent !== text) banner.textContent = text;
}

async function refresh() {
  try {
    const response = await fetch(location.href, { signal: AbortSignal.timeout(TIMEOUT_MS) });
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    if (submitting) return;
    if (response.redirected) {
      // The session has ended. Another refresh would restart a slow navigation.
      showStatus("Signed out", "bad", "The session has ended.");
      location.assign(response.url);
      return sleep(TIMEOUT_MS);
    }
    if (!response.ok) {
      const problem = page.getElementById("problem")?.textContent ?? `HTTP ${response.status}`;
      return showStatus("Not live", "bad", `Update failed: ${problem}.`);
    }
    merge(document.querySelector("main"), page.querySelector("main"));
    updatedAt = new Date();
    if (document.getElementById("no-leader")) showStatus("No leader", "warn");
    else showStatus("Live", "good");
  } catch {
    if (!submitting) showStatus("Offline", "bad", "Connection lost.");
  }
}

async function refreshLoop() {
  for (let last = 0; ; await sleep(MIN_INTERVAL_MS)) {
    if (document.hidden || !(outdated || Date.now() - last > POLL_MS)) continue;
    outdated = false;
    await refresh();
    last = Date.now();
  }
}

// Browsers allow six connections per host, so only visible pages keep a stream open.
async function eventLoop() {
  let stream;
  document.addEventListener("visibilitychange", () => {
    stream?.abort();
    outdated = true;
    showStatus("Updating…", "muted");
  });
  for (; ; await sleep(1000)) {
    if (document.hidden) continue;
    stream = new AbortController();
    try {
      const reader = (await fetch("/ui/events", { signal: stream.signal })).body.getReader();
      while (!(await reader.read()).done) outdated = true;
    } catch {
      // The next refresh reports the failure.
    }
    outdated = true;
  }
}

// Prevents double submission. The timer covers a navigation that the user cancels.
document.addEventListener("submit", (event) => {
  if (submitting) return event.preventDefault();
  submitting = true;
  event.target.setAttribute("aria-busy", "true");
  const reset = () => {
    submitting = false;
    event.target.removeAttribute("aria-busy");
  };
  setTimeout(reset, TIMEOUT_MS);
  addEventListener("pagehide", reset, { once: true });
});

if ("live" in document.body.dataset) {
  document.addEventListener("click", ({ target }) => {
    if (target.dataset.shard) location.assign(`?shard=${target.dataset.shard}#map`);
  });
  refreshLoop();
  eventLoop();
}
