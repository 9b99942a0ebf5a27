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
  const isLive = "version" in document.body.dataset;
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

function reloadInPlace() {
  const open = [...document.querySelectorAll("details[open][data-name]")].map((each) => each.dataset.name);
  sessionStorage.setItem("open", JSON.stringify(open));
  location.reload();
}

function reopenSections() {
  const open = JSON.parse(sessionStorage.getItem("open") ?? "[]");
  sessionStorage.removeItem("open");
  for (const each of document.querySelectorAll("details[data-name]")) each.open = open.includes(each.dataset.name);
}

function pollForNewVersion() {
  const shown = document.body.dataset.version;
  if (shown === undefined) return;
  reopenSections();
  const state = document.getElementById("live");
  setInterval(async () => {
    try {
      const response = await fetch("/version", { cache: "no-store" });
      if (!response.ok) throw new Error(response.statusText); // another run has the port
      const isOutdated = (await response.text()) !== shown;
      if (isOutdated && !isInUse()) return reloadInPlace();
      state.textContent = isOutdated ? " paused while you read" : " live";
      state.classList.remove("stopped");
    } catch {
      state.textContent = " the report has been stopped";
      state.classList.add("stopped");
    }
  }, 2000);
}

syncColorScheme();
enableCopyButtons();
pollForNewVersion();
addEventListener("hashchange", revealLinkedQuery);
Promise.allSettled([drawCharts(), sortAndFilterTables()]).then((results) => {
  for (const failed of results.filter((result) => result.status === "rejected")) console.error(failed.reason);
  document.body.classList.add("ready");
  revealLinkedQuery();
});
