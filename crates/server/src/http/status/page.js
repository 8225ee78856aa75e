// Draws the report of the member. Texts enter the page only as text nodes, because keys are other people's
// input. What the reader has chosen stands behind the # of the address, so that a link shows the same.

const REFRESH_MS = 2000;
const FIRST_ROWS = 12;
const CHARTS = [
  ["Writes per second", "writes", ""],
  ["Reads per second", "reads", ""],
  ["Sync of the log", "sync_ms", "ms"],
  ["Sent to clients", "sent_bytes", "B/s"],
  ["Data with history", "in_use_bytes", "B"],
  ["Memory", "memory_bytes", "B"],
];

const find = (selector) => document.querySelector(selector);
const choices = () => Object.fromEntries(new URLSearchParams(location.hash.slice(1)));
const address = (changes) => "#" + new URLSearchParams({ ...choices(), ...changes });
let latest;
let isPaused = false;

function element(tag, attributes, ...children) {
  const isDrawing = tag === "svg" || tag === "polyline";
  const made = isDrawing ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  made.append(...children);
  return made;
}

function card(tone, title, ...children) {
  return element("section", { class: `card ${tone}` }, element("h2", {}, title), ...children);
}

function finding({ code, is_urgent, title, evidence, fix }) {
  const steps = fix.split("`").map((part, at) => (at % 2 ? element("code", {}, part) : part));
  const made = card(is_urgent ? "urgent" : "warning", is_urgent ? `Urgent: ${title}` : title,
    element("p", {}, evidence), element("p", { class: "dim" }, ...steps));
  made.dataset.code = code;
  return made;
}

function table({ title, columns, rows: allRows }) {
  const { filter = "", sort, all } = choices();
  const rows = allRows.filter((row) => row.some(([text]) => text.includes(filter)));
  if (rows.length === 0) return card("", title, element("p", { class: "dim" }, filter ? "No row matches." : "None."));
  const by = columns.indexOf(sort);
  const compare = ([text, number] = [""], [otherText, other] = [""]) => other - number || text.localeCompare(otherText);
  if (by >= 0) rows.sort((one, other) => compare(one[by], other[by]));
  const kinds = columns.map((_, at) => (rows.some((row) => row[at]?.[1] != null) ? "number" : ""));
  const heading = (name, at) => element("th", { class: kinds[at] },
    element("a", { href: address({ sort: name }) }, at === by ? `${name} ▾` : name));
  const cell = ([text], at) =>
    element("td", { class: text.length > 24 ? "long" : kinds[at], "data-column": columns[at] }, text);
  const shown = all === title ? rows : rows.slice(0, FIRST_ROWS);
  return card("", title,
    element("table", {},
      element("thead", {}, element("tr", {}, ...columns.map(heading))),
      element("tbody", {}, ...shown.map((row) => element("tr", {}, ...row.map(cell))))),
    shown.length < rows.length ? element("a", { href: address({ all: title }) }, `Show all ${rows.length}`) : "");
}

function amount(value, unit) {
  const step = unit === "ms" ? 0 : Math.floor(Math.log10(Math.max(value, 1)) / 3);
  return `${Number((value / 1000 ** step).toPrecision(2))} ${["", "k", "M", "G", "T"][step]}${unit}`;
}

function chart([title, field, unit], members) {
  const series = members.map(({ state }) => (state?.history ?? []).map((sample) => sample[field]));
  const seconds = Math.max(30, ...series.map((values) => values.length));
  const top = Math.max(1, ...series.flat());
  const point = (value, ago) => (value === null ? "" : `${seconds - ago},${100 - (100 * value) / top}`);
  const lines = series.map((values, at) => element("polyline", { class: `member${at}`, points: values.map(point).join(" ") }));
  const legend = series.map((values, at) => {
    const newest = values.find((value) => value !== null);
    return element("span", { class: `member${at}` }, `${members[at].name}: ${newest === undefined ? "–" : amount(newest, unit)}`);
  });
  const axis = (...labels) => element("div", { class: "axis dim" }, ...labels.map((label) => element("span", {}, label)));
  return card("", title, axis(amount(top, unit)),
    element("svg", { viewBox: `0 0 ${seconds} 100`, preserveAspectRatio: "none", role: "img", "aria-label": title }, ...lines),
    axis(`${seconds} s ago`, "now"), element("p", { class: "legend" }, ...legend));
}

function draw() {
  if (!latest) return;
  const [report, tables, lacksLogin] = latest;
  const view = tables.find((each) => each.view === choices().view)?.view ?? "overview";
  for (const link of find("nav").children) link.setAttribute("aria-current", link.hash === `#view=${view}`);
  find("#filter").value = choices().filter ?? "";
  find("#certificate").hidden = !(report.is_restricted && lacksLogin);
  find("#login").hidden = !report.is_restricted || lacksLogin;
  const parts = tables.filter((each) => each.view === view).map(table);
  if (view === "overview") {
    parts.unshift(...(report.findings.length ? report.findings.map(finding) : [card("good", "No problem found")]));
    parts.push(element("div", { class: "charts" }, ...CHARTS.map((each) => chart(each, report.members))));
  }
  const main = find("main");
  const focused = [...main.querySelectorAll("a")].indexOf(document.activeElement);
  const scrolled = [...main.children].map((part) => part.scrollLeft);
  main.replaceChildren(...parts);
  main.querySelectorAll("a")[focused]?.focus({ preventScroll: true });
  parts.forEach((part, at) => (part.scrollLeft = scrolled[at]));
  find("footer").textContent = `As ${report.served_by} saw it at ${report.time.slice(11, 19)} UTC`;
  document.title = `${report.findings.length ? `(${report.findings.length}) ` : ""}Kelson ${report.served_by}`;
}

async function refresh() {
  try {
    const headers = sessionStorage.token ? { token: sessionStorage.token } : {};
    const response = await fetch("page.json", { headers, signal: AbortSignal.timeout(10000) });
    if (!response.ok) throw new Error(await response.text());
    latest = await response.json();
    find("#trouble").hidden = true;
  } catch (error) {
    find("#trouble").textContent = `This page is out of date, because the member does not answer: ${error.message}`;
    find("#trouble").hidden = false;
  }
  draw();
}

addEventListener("hashchange", draw);
find("#filter").addEventListener("input", ({ target }) => {
  history.replaceState(null, "", address({ filter: target.value }));
  draw();
});
find("#pause").addEventListener("click", ({ target }) => target.setAttribute("aria-pressed", (isPaused = !isPaused)));
find("#login").addEventListener("submit", async (event) => {
  event.preventDefault();
  const body = JSON.stringify(Object.fromEntries(new FormData(event.target)));
  event.target.reset();
  const answer = await fetch("login", { method: "POST", body }).then((response) => response.json()).catch((error) => error);
  sessionStorage.token = answer.token ?? "";
  find("output").textContent = answer.message ?? "";
  await refresh();
});

async function keepFresh() {
  // A new table would drop the text that the reader has selected.
  if (!latest || !(isPaused || document.hidden || String(getSelection()))) await refresh();
  setTimeout(keepFresh, REFRESH_MS);
}
keepFresh();
