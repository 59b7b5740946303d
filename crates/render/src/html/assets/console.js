// Live updates. The server renders everything: an event only causes the page to be fetched again and merged.

const MIN_INTERVAL_MS = 300;
// Polling detects what sends no event, such as a lost leader or a silently dropped connection.
const POLL_MS = 4000;
const TIMEOUT_MS = 8000;

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));
let updatedAt = new Date();
let outdated = true;
let submitting = false;

// A comment outlasts its form, for example if the plan is replaced while the user types.
function discard(node) {
  if (!(node.matches?.(".field") && node.querySelector("textarea")?.value)) node.remove();
}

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
      for (const node of unmatched.splice(0, index)) discard(node);
      merge(unmatched.shift(), child);
    }
  }
  for (const node of unmatched) discard(node);
}

function showStatus(label, tone, problem) {
  Object.assign(document.getElementById("connection"), { textContent: label, className: tone });
  const banner = document.getElementById("offline");
  const text = problem ? `${problem} This page shows data from ${updatedAt.toLocaleTimeString()}. Retrying…` : "";
  banner.hidden = !problem;
  if (banner.textContent !== text) banner.textContent = text;
}

async function refresh() {
  const url = location.href;
  try {
    const response = await fetch(url, { signal: AbortSignal.timeout(TIMEOUT_MS) });
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    if (submitting || url !== location.href) return;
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

// Shows the page with another query, such as a selected shard, and keeps what the user has typed.
async function showInPlace(href) {
  history.replaceState(history.state, "", href);
  await refresh();
  document.getElementById(location.hash.slice(1))?.scrollIntoView();
}

const listFields = () => [...document.querySelectorAll(".field :is(input:not([type=password]), textarea, select)")];

// Stores the input in the page's history entry, for Back and Reload. If the page answers a POST, this also turns the
// entry into a GET, so that neither sends the form again.
function rememberInput() {
  history.replaceState(Object.fromEntries(listFields().map(({ id, value }) => [id, value])), "", location.href);
}

for (const field of listFields()) {
  const value = history.state?.[field.id] ?? field.value;
  if (value !== field.value) field.closest("details")?.setAttribute("open", "");
  field.value = value;
}
rememberInput();
document.addEventListener("change", rememberInput);

// A preview is true only for the input that it was made for.
document.addEventListener("input", () => document.getElementById("answer")?.replaceChildren());

// Prevents double submission. The timer covers a navigation that the user cancels.
document.addEventListener("submit", (event) => {
  const form = event.target;
  if (submitting) return event.preventDefault();
  rememberInput();
  if ("inPlace" in form.dataset) {
    event.preventDefault();
    return showInPlace(`?${new URLSearchParams(new FormData(form))}${form.getAttribute("action")}`);
  }
  submitting = true;
  form.setAttribute("aria-busy", "true");
  const reset = () => {
    submitting = false;
    form.removeAttribute("aria-busy");
  };
  setTimeout(reset, TIMEOUT_MS);
  addEventListener("pagehide", reset, { once: true });
});

if ("live" in document.body.dataset) {
  document.addEventListener("click", (event) => {
    const { shard } = event.target.dataset;
    const href = shard ? `?shard=${shard}#map` : event.target.closest("a[href^='?']")?.href;
    if (!href || event.ctrlKey || event.metaKey || event.shiftKey) return;
    event.preventDefault();
    showInPlace(href);
  });
  refreshLoop();
  eventLoop();
}
