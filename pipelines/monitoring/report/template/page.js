"use strict";

// Libraries are embedded gzip-compressed and loaded as modules.
async function decompress(id) {
  const bytes = Uint8Array.from(atob(document.getElementById(id).textContent), (letter) => letter.charCodeAt(0));
  return new Response(new Blob([bytes]).stream().pipeThrough(new DecompressionStream("gzip"))).text();
}

async function importEmbedded(id) {
  const url = URL.createObjectURL(new Blob([await decompress(id)], { type: "text/javascript" }));
  try {
    return await import(url);
  } finally {
    URL.revokeObjectURL(url);
  }
}

async function drawCharts() {
  const figures = document.querySelectorAll("figure");
  if (figures.length === 0) return;
  await importEmbedded("packed-charts");
  const config = JSON.parse(document.getElementById("chart-config").textContent);
  // Use Vega's expression interpreter, because the content security policy forbids eval.
  const options = { config, renderer: "svg", actions: false, ast: true };
  await Promise.all([...figures].map((figure) =>
    vegaEmbed(figure.querySelector(".chart"), JSON.parse(figure.querySelector("script").textContent), options)));
}

async function sortAndFilterTables() {
  const tables = document.querySelectorAll("table.display");
  if (tables.length === 0) return;
  const style = document.createElement("style");
  style.textContent = await decompress("packed-table-style");
  document.head.prepend(style); // first, so that the report's styles override it
  const { ITable } = await importEmbedded("packed-tables");
  for (const table of tables) {
    const rows = Number(table.dataset.rows);
    new ITable(table, {
      order: [],
      autoWidth: false,
      paging: rows > 10,
      pageLength: 10,
      lengthChange: false,
      searching: rows > 3,
      info: rows > 10,
      // A live report keeps its sort order and filter across reloads.
      stateSave: isLive,
      stateDuration: -1,
      language: { search: "", searchPlaceholder: "Filter", zeroRecords: "No row matches" },
      layout: { topStart: rows > 3 ? "search" : null, topEnd: null, bottomStart: rows > 10 ? "info" : null, bottomEnd: rows > 10 ? "paging" : null },
    });
  }
}

function syncColorScheme() {
  const dark = matchMedia("(prefers-color-scheme: dark)");
  const show = () => document.documentElement.classList.toggle("dark", dark.matches);
  dark.addEventListener("change", show);
  show();
}

function revealLinkedQuery() {
  const query = location.hash && document.getElementById(decodeURIComponent(location.hash.slice(1)));
  const folded = query && query.closest("details");
  if (!folded) return;
  folded.open = true;
  query.scrollIntoView();
}

function enableCopyButtons() {
  document.addEventListener("click", async (event) => {
    const button = event.target.closest("button.copy");
    if (!button) return;
    const code = button.parentElement.querySelector("code");
    try {
      await navigator.clipboard.writeText(code.textContent);
      button.textContent = "Copied";
    } catch {
      // The clipboard is unavailable, so select the text for manual copying.
      getSelection().selectAllChildren(code);
      button.textContent = "Selected";
    }
    setTimeout(() => { button.textContent = "Copy"; }, 2000);
  });
}

function isInUse() {
  const isTyping = document.hasFocus() && document.activeElement.matches("input");
  return isTyping || !getSelection().isCollapsed || document.querySelector("td details[open]") !== null;
}

// The parts of the page that a refresh keeps in place, by a name that does not depend on the numbers.
function landmarks() {
  const parts = document.querySelectorAll("body > nav, section[id], [data-name], .query");
  return new Map([...parts].map((each) => [`${each.closest("section")?.id} ${each.dataset.name ?? each.id}`, each]));
}

function scrollersOf(landmark) {
  return landmark.matches("section, .queries") ? [] : [landmark, ...landmark.querySelectorAll(".scroll, .dt-layout-table, .dt-layout-cell, pre")];
}

function reloadInPlace() {
  const parts = [...landmarks()];
  // Positions are relative to landmarks, because the content above them can grow.
  const above = parts
    .filter(([, each]) => !each.matches("nav") && each.checkVisibility())
    .map(([name, each]) => [name, each.getBoundingClientRect().top])
    .filter(([, top]) => scrollY > 0 && top < innerHeight / 2);
  sessionStorage.setItem("view", JSON.stringify({
    open: parts.filter(([, each]) => each.open).map(([name]) => name),
    sideways: parts.map(([name, each]) => [name, scrollersOf(each).map((scroller) => scroller.scrollLeft)]),
    above,
    scrollY,
  }));
  // Otherwise the browser would return to the last link that was followed.
  history.replaceState(null, "", location.pathname + location.search);
  history.scrollRestoration = "manual";
  location.reload();
}

function restoreHeight(view) {
  const parts = landmarks();
  const [name, top] = view.above.findLast(([each]) => parts.has(each)) ?? [];
  const target = name === undefined ? view.scrollY : scrollY + parts.get(name).getBoundingClientRect().top - top;
  scrollTo({ top: target, behavior: "instant" });
}

// Restores what reloadInPlace has saved. Drawing the charts and tables moves everything, so it does so again afterwards.
async function restoreView(drawn) {
  const view = JSON.parse(sessionStorage.getItem("view"));
  sessionStorage.removeItem("view");
  if (view === null) return;
  const parts = landmarks();
  for (const name of view.open) parts.get(name)?.setAttribute("open", "");
  restoreHeight(view);
  let hasMoved = false;
  for (const type of ["wheel", "touchmove", "keydown", "pointerdown"]) addEventListener(type, () => { hasMoved = true; }, { once: true, passive: true });
  await drawn;
  if (!hasMoved) restoreHeight(view);
  for (const [name, offsets] of view.sideways.filter(([each]) => parts.has(each))) {
    scrollersOf(parts.get(name)).forEach((scroller, index) => { scroller.scrollLeft ||= offsets[index] ?? 0; });
  }
  history.scrollRestoration = "auto";
}

function formatAge(ms) {
  const [unitMs, unit] = [[86400000, "d"], [3600000, "h"], [60000, "min"]].find(([each]) => ms >= each) ?? [1000, "s"];
  return `${Math.floor(Math.max(ms, 0) / unitMs)} ${unit}`;
}

const LIVE_LABELS = { live: "live", paused: "paused while you read", failed: "refresh failed", stopped: "not connected" };

function showLiveState(state, ageMs, problem = "") {
  // Screen readers announce every assignment.
  const setText = (selector, text) => {
    const element = document.querySelector(selector);
    if (element.textContent !== text) element.textContent = text;
  };
  document.getElementById("live").className = state;
  setText("#live", ` ${LIVE_LABELS[state]}`);
  setText("#age", `, ${formatAge(ageMs)} ago`);
  document.getElementById("stale").hidden = problem === "";
  setText("#stale [role=alert]", problem);
  setText("#stale strong", `These numbers are ${formatAge(ageMs)} old.`);
}

async function readServerStatus() {
  try {
    const response = await fetch("/status", { cache: "no-store", signal: AbortSignal.timeout(15000) });
    return response.ok ? await response.json() : null; // not ok if another run has the port
  } catch {
    return null;
  }
}

async function pollForNewVersion(ready) {
  const { version, asOfMs } = document.body.dataset;
  let clockOffsetMs = 0; // the server's clock can differ, as with --now or through a tunnel
  let isReady = false;
  ready.then(() => { isReady = true; });
  for (;;) {
    const status = await readServerStatus();
    if (status !== null) clockOffsetMs = status.now_ms - Date.now();
    const ageMs = Date.now() + clockOffsetMs - Number(asOfMs);
    const isOutdated = status !== null && status.version !== version;
    if (isOutdated && isReady && !isInUse()) return reloadInPlace();
    if (status === null) showLiveState("stopped", ageMs, "commitlake has stopped or does not answer.");
    else if (status.failure !== null) showLiveState("failed", ageMs, `The refresh has failed: ${status.failure}`);
    else showLiveState(isOutdated && isReady ? "paused" : "live", ageMs);
    await new Promise((resolve) => setTimeout(resolve, 2000));
  }
}

async function drawPage() {
  const results = await Promise.allSettled([drawCharts(), sortAndFilterTables()]);
  for (const failed of results.filter((result) => result.status === "rejected")) console.error(failed.reason);
}

const isLive = "version" in document.body.dataset;
syncColorScheme();
enableCopyButtons();
addEventListener("hashchange", revealLinkedQuery);
const drawn = drawPage();
const ready = Promise.all([drawn, isLive && restoreView(drawn)]).then(() => {
  document.body.classList.add("ready");
  revealLinkedQuery();
});
if (isLive) pollForNewVersion(ready);
