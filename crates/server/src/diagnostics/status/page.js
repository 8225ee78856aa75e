// Draws the report of the member. Texts enter the page only as text nodes, because keys are other people's
// input. What the reader has chosen stands behind the # of the address, so that a link shows the same.

const REFRESH_MS = 2000;
// A report waits 2 s for a silent member, perhaps behind another one.
const REPORT_TIMEOUT_MS = 6000;
const LIST_TIMEOUT_MS = 30_000;
// After so long without a sync, its time is no longer the present one.
const IDLE_SECONDS = 5;
const FIRST_ROWS = 12;
// The overview has the events of this time.
const OVERVIEW_MS = 3_600_000;
// An older figure would pass for the present one in a legend.
const RECENT_SAMPLES = 10;
const BROWSED = ["keys", "leases"];
const CHARTS = [
  ["Writes per second", "writes", ""],
  ["Reads per second", "reads", ""],
  ["Write latency, p99", "write_p99_ms", "ms"],
  ["Read latency, p99", "read_p99_ms", "ms"],
  ["Log fsync latency, p99", "sync_p99_ms", "ms"],
  ["Sent to clients", "sent_bytes", "B/s"],
  ["Data with old revisions", "in_use_bytes", "B"],
  ["Memory", "memory_bytes", "B"],
];

const timeOf = ({ time }) => `${time.slice(11, 19)} UTC`;
const find = (selector) => document.querySelector(selector);
const choices = () => Object.fromEntries(new URLSearchParams(location.hash.slice(1)));
const address = (changes) => "#" + new URLSearchParams({ ...choices(), ...changes });
// The last answer of the member, which the health always follows, and the one that the rest of the page shows.
let latest;
let shown;
// Why the last refresh has failed.
let failure;
let isPaused = false;
// The page of keys or leases that the member has sent, and its address.
let browsed = {};
let pointer;

function element(tag, attributes, ...children) {
  const isDrawing = ["svg", "path", "line"].includes(tag);
  const made = isDrawing ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  made.append(...children);
  return made;
}

function card(tone, title, ...children) {
  return element("section", { class: `card ${tone}` }, element("h2", {}, title), ...children);
}

// Writing the same text again would drop a selection, and make a screen reader repeat it.
function write(selector, text) {
  if (find(selector).textContent !== text) find(selector).textContent = text;
}

// One card for findings with the same fix, so that the fault of three members does not fill the screen.
function findingCard(findings) {
  const [{ code, is_urgent, is_remark, fix }] = findings;
  const steps = fix.split("`").map((part, at) => (at % 2 ? element("code", {}, part) : part));
  const [tone, heading] = is_urgent ? ["urgent", "Urgent: "] : is_remark ? ["remark", "Remark: "] : ["warning", ""];
  const lines = findings.map(({ title, evidence }) =>
    element("div", { class: "finding" }, element("h2", {}, heading + title), element("p", {}, evidence)));
  return element("section", { class: `card ${tone}`, "data-code": code }, ...lines, element("p", { class: "dim" }, ...steps));
}

// What explains an alarm comes before it.
const CAUSES = ["full-disk", "quota"];

function findingCards(findings) {
  const hasAlarm = findings.some(({ code }) => code === "alarm");
  const isCause = ({ code }) => hasAlarm && CAUSES.includes(code);
  const groups = new Map();
  for (const finding of [...findings].sort((one, other) => isCause(other) - isCause(one))) {
    const key = `${finding.code} ${finding.is_urgent} ${finding.fix}`;
    groups.set(key, [...(groups.get(key) ?? []), finding]);
  }
  return [...groups.values()].map(findingCard);
}

// The report keeps the names on the left, because scripts parse them.
const HEADINGS = {
  Unpacked: "Uncompressed", Calls: "Count", "Refused calls": "Refused requests", Network: "Replication",
  "With history": "With old revisions",
};

const badge = (role) => element("span", { class: "badge", "data-role": role }, role);
const isSilent = ({ state, etcd_version }) => !state && !etcd_version;
const counted = (count, noun) => `${count} ${noun}${count === 1 ? "" : "s"}`;

// A member that does not answer gets all cells, and those that show a fault are marked.
function membersTable(members, report) {
  const rows = members.rows.map((row, at) => {
    const { state } = report.members[at];
    const isFault = {
      "Disk free": state?.is_disk_full,
      Sync: state?.disk_stall_ms >= 1000,
      Database: state?.quota_bytes > 0 && state.database_bytes >= state.quota_bytes,
    };
    const idle = state?.history.findIndex(({ sync_ms }) => sync_ms != null);
    const notes = {
      Sync: idle >= IDLE_SECONDS ? `, ${idle} s ago` : "",
      Database: state?.quota_bytes > 0 ? ` (${Math.round((100 * state.database_bytes) / state.quota_bytes)} %)` : "",
    };
    const cells = members.columns.map((name, column) => {
      const [text, number] = name === "Sync" && idle < 0 ? ["idle", 0] : row[column] ?? [];
      return [(text || "unknown") + (notes[name] ?? ""), number, undefined, isFault[name] ? "fault" : ""];
    });
    return Object.assign(cells, { kind: isSilent(report.members[at]) ? "silent" : "" });
  });
  return { ...members, rows };
}

// Returns the tone, the headline and the line below it.
function health(report, roles) {
  const { served_by, findings, members, alarms } = report;
  const voters = members.filter(({ is_learner }) => !is_learner);
  const answering = voters.filter((member) => !isSilent(member)).length;
  const reach = `${served_by} reaches ${answering} of ${counted(voters.length, "voter")}`;
  const quorum = Math.floor(voters.length / 2) + 1;
  if (voters.length === 0) return ["urgent", `${served_by} has not joined its cluster yet`, "Its log says what it waits for."];
  if (findings.some(({ code }) => code === "no-leader")) {
    const cause = answering < quorum ? "No quorum" : "No leader";
    return ["urgent", `${cause}: ${served_by} cannot serve writes`, `${reach}, and a quorum is ${quorum}.`];
  }
  const leader = members.find((_, at) => roles[at] === "leader");
  const detail = `${reach}${leader ? `, and ${leader.name === served_by ? "" : `${leader.name} `}leads` : ""}.`;
  if (alarms.length > 0) {
    const names = [...new Set(alarms.map(([name]) => name))];
    const causes = findings.filter(({ code }) => CAUSES.includes(code)).map(({ title }) => `${title}.`);
    return ["urgent", `The cluster refuses writes: alarm ${names.join(", ")}`, causes.join(" ") || detail];
  }
  const problems = findings.filter(({ is_remark }) => !is_remark);
  const more = problems.length > 1 ? `, and ${counted(problems.length - 1, "other problem")}` : "";
  if (problems.length > 0) return [problems[0].is_urgent ? "urgent" : "warning", problems[0].title + more, detail];
  return ["good", findings.length ? `No problem found, ${counted(findings.length, "remark")}` : "No problem found", detail];
}

// The headline for what the member has said last, or for its silence.
function liveHealth() {
  const [report, tables] = latest ?? [];
  if (!failure) return health(report, tables[0].rows.map((row) => row[1][0]));
  const lastSeen = shown ? `This page shows the state of ${timeOf(shown[0])}. ` : "";
  return ["urgent", `Health unknown: ${report?.served_by ?? "the member"} gives no report`, `${lastSeen}Open that of another member. (${failure})`];
}

function drawHealth() {
  if (!latest && !failure) return;
  const [report, tables] = latest ?? [];
  let [tone, headline, detail] = liveHealth();
  if (isPaused && shown) {
    const paused = `Paused, state of ${timeOf(shown[0])}`;
    [tone, headline, detail] = tone === "good" ? ["remark", paused, "Press Pause again to go on."] : [tone, `${paused}. Now: ${headline}`, detail];
  }
  Object.assign(find("#health"), { className: `card ${tone}`, hidden: false });
  write("#health h2", headline);
  write("#health p", detail);
  const members = (failure || isPaused ? [] : report.members)
    .map(({ name }, at) => element("li", {}, `${name} `, badge(tables[0].rows[at][1][0])));
  if (members.map((each) => each.textContent).join("") !== find("#health ul").textContent) find("#health ul").replaceChildren(...members);
  const isHeld = !isPaused && shown !== latest;
  find("#held").hidden = !isHeld;
  if (isHeld) write("#held", `The tables are held at ${timeOf(shown[0])} while text is selected.`);
  find("main").classList.toggle("stale", Boolean(failure) || isPaused || isHeld);
  document.title = `${tone === "good" ? "" : `${tone === "remark" ? "" : "⚠ "}${headline} · `}Kelson ${report?.served_by ?? ""}`;
}

// Why a table has no rows.
function emptiness(view) {
  const [{ is_restricted }, , { isAnonymous }] = shown;
  if (!is_restricted || BROWSED.includes(view)) return "None.";
  return isAnonymous || view === "load" ? "Hidden." : "None that you may see. Others are hidden.";
}

// `controls` stand beside the title, where they keep their place when the rows change. `coverage` says which rows
// the filter and the order see, if those are not all.
function table({ view, title, columns, rows: allRows, controls = [], coverage = "" }) {
  const headings = columns.map((name) => HEADINGS[name] ?? name);
  const { filter = "", sort, all } = choices();
  const rows = allRows.filter((row) => row.some(([text]) => text.toLowerCase().includes(filter.toLowerCase())));
  const most = ["events", ...BROWSED].includes(view) ? 100 : FIRST_ROWS;
  const isWhole = all === title;
  const more = rows.length <= most ? "" :
    element("a", { href: address({ all: isWhole ? "" : title }), "data-control": "all" }, isWhole ? "Show fewer" : `Show all ${rows.length}`);
  const frame = (...content) => element("section", { class: "card", "data-title": title },
    element("div", { class: "heading" }, element("h2", {}, title), ...controls, more),
    coverage && element("p", { class: "dim" }, coverage), ...content);
  if (rows.length === 0) {
    const reason = allRows.length === 0 ? emptiness(view) : coverage ? "No row of this page matches." : "No row matches.";
    return frame(element("p", { class: "dim" }, reason));
  }
  const by = columns.indexOf(sort);
  const compare = ([text, number] = [""], [otherText, other] = [""]) => other - number || text.localeCompare(otherText);
  if (by >= 0) rows.sort((one, other) => compare(one[by], other[by]));
  const kinds = columns.map((_, at) => (rows.some((row) => row[at]?.[1] != null) ? "number" : ""));
  const heading = (name, at) => element("th", { class: kinds[at] },
    element("a", { href: address({ sort: name }), "data-control": name }, at === by ? `${headings[at]} ▾` : headings[at]));
  const cell = ([given, , href, mark = ""], at) => {
    const isHidden = shown[2].isAnonymous && ["Client URLs", "Peer URLs", "Runs for"].includes(columns[at]);
    const text = isHidden ? "hidden" : given;
    const kind = `${text.length > 24 ? "long" : kinds[at]} ${isHidden || (view === "overview" && text === "unknown") ? "unknown" : mark}`;
    const content = href ? element("a", { href }, text) : columns[at] === "Role" ? badge(text) : text;
    return element("td", { class: kind, "data-column": headings[at] }, content);
  };
  return frame(element("table", {},
    element("thead", {}, element("tr", {}, ...columns.map(heading))),
    element("tbody", {}, ...(isWhole ? rows : rows.slice(0, most)).map((row) => element("tr", { class: row.kind ?? "" }, ...row.map(cell))))));
}

function amount(value, unit) {
  const step = unit === "ms" ? 0 : Math.floor(Math.log10(Math.max(value, 1)) / 3);
  return `${Number((value / 1000 ** step).toPrecision(2))} ${["", "k", "M", "G", "T"][step]}${unit}`;
}

const axis = (...labels) => element("div", { class: "axis dim" }, ...labels.map((label) => element("span", {}, label)));
const clock = (ms) => new Date(ms).toISOString().slice(11, 19);

// `describe` gets the position of the pointer, from 0 at the left to 1, and returns the lines of the tip.
function drawing(kind, title, width, describe, ...shapes) {
  const made = element("svg",
    { class: kind, viewBox: `0 0 ${width} 100`, preserveAspectRatio: "none", role: "img", "aria-label": title }, ...shapes);
  return Object.assign(made, { describe });
}

function chart([title, field, unit], { members, time }, events) {
  const now = Date.parse(time);
  const series = members.map(({ state }) => (state?.history ?? []).map((sample) => sample[field] ?? null));
  const seconds = Math.max(30, ...series.map((values) => values.length));
  const top = Math.max(1, ...series.flat());
  // A second without a figure interrupts the line, and a figure without neighbors is a bar.
  const step = (value, ago, values) => {
    if (value === null) return "";
    const point = `${seconds - ago},${100 - (100 * value) / top}`;
    if (values[ago - 1] != null) return `L${point}`;
    return values[ago + 1] != null ? `M${point}` : `M${point}V100`;
  };
  const lines = series.map((values, at) => element("path", { class: `member${at}`, d: values.map(step).join("") }));
  const marks = events.filter(({ term, unix_ms }) => term && now - unix_ms < seconds * 1000).map(({ unix_ms }) => {
    const x = seconds - (now - unix_ms) / 1000;
    return element("line", { class: "dim", x1: x, x2: x, y1: 0, y2: 100 });
  });
  const legend = (choose) => members.map(({ name, state }, at) => {
    const value = choose(series[at]) ?? null;
    // etcd tells no figures, and earlier versions no percentiles.
    const isKnown = field in (state?.history[0] ?? {});
    const text = value !== null ? amount(value, unit) : isKnown ? "none" : "unknown";
    return element("span", { class: isKnown ? `member${at}` : "dim" }, `${name}: ${text}`);
  });
  const describe = (x) => {
    const ago = Math.round(seconds * (1 - x));
    return [`${clock(now - ago * 1000)} UTC`, ...legend((values) => values[ago])];
  };
  return card("", title, axis(amount(top, unit)), drawing("chart", title, seconds, describe, ...marks, ...lines),
    axis(clock(now - seconds * 1000), timeOf({ time })), element("p", { class: "legend" }, ...legend((values) => values.slice(0, RECENT_SAMPLES).find((value) => value !== null))));
}

// A stroke for each event: tall for trouble, half as tall for a new leader, short for the rest.
function eventStrip(events, time) {
  const now = Date.parse(time);
  const span = Math.max(10_000, now - (events[0]?.unix_ms ?? now)) * 1.02;
  const place = ({ unix_ms }) => Math.min(1, 1 - (now - unix_ms) / span);
  const strokes = events.map((event) => {
    const [tone, y1] = event.is_trouble ? ["trouble", 0] : event.term ? ["member0", 35] : ["dim", 65];
    return element("line", { class: tone, x1: 1000 * place(event), x2: 1000 * place(event), y1, y2: 100 });
  });
  const describe = (x) =>
    events.filter((event) => Math.abs(place(event) - x) < 0.01).slice(-8).map(({ unix_ms, text }) => `${clock(unix_ms)} ${text}`);
  const since = new Date(now - span).toISOString().slice(0, 19).replace("T", " ");
  const legend = element("span", { class: "legend" }, ...[["trouble", "trouble"], ["member0", "new leader"], ["dim", "other"]]
    .map(([tone, name]) => element("span", { class: tone }, `| ${name}`)));
  return element("section", { class: "card strip" }, drawing("ticks", "Events", 1000, describe, ...strokes),
    axis(`Events since ${since} UTC`, legend, timeOf({ time })));
}

function showTip() {
  const [tip, under] = [find("#tip"), pointer && document.elementFromPoint(pointer.x, pointer.y)?.closest("svg")];
  const box = under?.getBoundingClientRect();
  const lines = under?.describe((pointer.x - box.left) / box.width) ?? [];
  tip.replaceChildren(...lines.map((line) => element("div", {}, line)));
  tip.hidden = lines.length === 0;
  if (tip.hidden) return;
  tip.style.left = "0";
  tip.style.left = `${Math.max(0, Math.min(pointer.x + 12, document.documentElement.clientWidth - tip.offsetWidth - 4))}px`;
  tip.style.top = `${pointer.y + 16 + tip.offsetHeight < innerHeight ? pointer.y + 16 : pointer.y - 8 - tip.offsetHeight}px`;
}

// A list is read when the reader asks for it, and not every few seconds: it costs the member more than a report.
async function readList(url) {
  const asked = (browsed = { ...browsed, url, isLoading: true });
  const page = await get(url, LIST_TIMEOUT_MS).catch(({ message }) => ({ refusal: `${message.trim()}. Trying again.` }));
  if (browsed !== asked) return;
  browsed = { url, ...page };
  draw();
}

function list(view) {
  const { prefix = "", from = "", filter, sort } = choices();
  const url = `${view}.json?${new URLSearchParams({ prefix, from })}`;
  if (!browsed.url?.startsWith(view)) browsed = {};
  if (browsed.url !== url) readList(url);
  const { path = [], table: listed, folders, next, refusal, isLoading } = browsed;
  const folder = (prefix) => address({ prefix, from: "", filter: "" });
  const steps = [["All keys", ""], ...path].flatMap(([name, prefix]) => [" › ", element("a", { href: folder(prefix) }, name)]);
  const parts = view === "keys" ? [element("p", { class: "card", "data-title": "Path" }, ...steps.slice(1))] : [];
  if (!listed) return [...parts, element("p", { class: "card dim" }, refusal ?? "Loading …")];
  const rows = listed.rows.map(([[name], ...rest], at) => [[name, null, folders[at] && folder(folders[at])], ...rest]);
  const again = element("button", { "data-control": "again" }, "Read again");
  again.addEventListener("click", () => readList(url));
  const controls = [
    element("span", { class: "dim" }, isLoading ? "Loading …" : `Read at ${timeOf(browsed)}`),
    again,
    next ? element("a", { href: address({ from: next }) }, "Next page") : "",
    from ? element("a", { href: address({ from: "" }) }, "First page") : "",
  ];
  const isPart = (next || from) && (filter || listed.columns.includes(sort));
  const hint = view === "keys" ? " To find a key in the whole folder, give its beginning as the prefix." : "";
  const coverage = isPart ? `Filter and order cover only the ${rows.length} rows of this page.${hint}` : "";
  return [...parts, table({ ...listed, rows, controls, coverage })];
}

// Replaces the content, and keeps the focus on the same control, or near it if that is gone.
function replaceMain(parts) {
  const main = find("main");
  const keyOf = (each) => `${each.closest("[data-title]")?.dataset.title} ${each.dataset.control ?? each.textContent}`;
  const focused = main.contains(document.activeElement) && keyOf(document.activeElement);
  const scrolled = [...main.children].map((part) => part.scrollLeft);
  main.replaceChildren(...parts);
  parts.forEach((part, at) => (part.scrollLeft = scrolled[at]));
  if (!focused) return;
  const controls = [...main.querySelectorAll("a, button")];
  const same = controls.find((each) => keyOf(each) === focused);
  (same ?? main.querySelector("[data-control=again]") ?? controls[0])?.focus({ preventScroll: Boolean(same) });
}

function draw() {
  if (!isPaused || !shown) shown = latest;
  drawHealth();
  if (!shown) return;
  const [report, [members, ...others], { user, hasLogin, isAnonymous, isReady }, events] = shown;
  const tables = [membersTable(members, report), ...others];
  write("#cluster", `cluster ${report.cluster_id} · member ${report.served_by}`);
  const view = [...tables.map((each) => each.view), ...BROWSED].find((each) => each === choices().view) ?? "overview";
  for (const link of find("nav").children) link.setAttribute("aria-current", link.hash === `#view=${view}`);
  if (find("#filter").value !== (choices().filter ?? "")) find("#filter").value = choices().filter ?? "";
  find("#unready").hidden = !report.is_restricted || isReady;
  find("#certificate").hidden = !report.is_restricted || !isReady || hasLogin;
  find("#login").hidden = !report.is_restricted || !hasLogin;
  find("#user").hidden = !user;
  find("#logout").hidden = !sessionStorage.token;
  write("#user span", `Logged in as ${user}`);
  find("#prefix").hidden = view !== "keys";
  if (!BROWSED.includes(view)) browsed = {};
  const parts = BROWSED.includes(view) ? list(view) : tables.filter((each) => each.view === view).map(table);
  const strip = (events) => (isAnonymous ? [] : [eventStrip(events, report.time)]);
  if (view === "events") parts.unshift(...strip(events));
  if (view === "overview") {
    const findings = (areRemarks) => findingCards(report.findings.filter(({ is_remark }) => is_remark === areRemarks));
    parts.splice(0, 1, ...findings(false), parts[0], ...findings(true));
    const lately = events.filter(({ unix_ms }) => Date.parse(report.time) - unix_ms < OVERVIEW_MS);
    parts.splice(-1, 0, ...strip(lately), element("div", { class: "charts" }, ...CHARTS.map((each) => chart(each, report, events))));
  }
  replaceMain(parts);
  showTip();
  write("footer", `As ${report.served_by} saw it at ${timeOf(browsed.time ? browsed : report)}`);
}

async function get(url, timeoutMs) {
  const { token } = sessionStorage;
  const response = await fetch(url, { headers: token ? { token } : {}, signal: AbortSignal.timeout(timeoutMs) });
  if (!response.ok) throw new Error(await response.text());
  const answer = await response.json();
  // What was asked for before a logout must not appear after it.
  return token === sessionStorage.token ? answer : get(url, timeoutMs);
}

function isSelecting() {
  const selection = getSelection();
  return !selection.isCollapsed && selection.getRangeAt(0).intersectsNode(find("main"));
}

async function refresh() {
  try {
    latest = await get("page.json", REPORT_TIMEOUT_MS);
    failure = undefined;
  } catch (error) {
    failure = error.message.trim() || "no reason given";
  }
  // New tables would drop the text that the reader has selected.
  if (shown && (isPaused || isSelecting())) return drawHealth();
  if (browsed.refusal && !browsed.isLoading && !failure) readList(browsed.url);
  draw();
}

function pause(isOn) {
  isPaused = isOn;
  find("#pause").setAttribute("aria-pressed", isOn);
}

async function becomeUser(token) {
  sessionStorage.token = token;
  [latest, shown, browsed] = [undefined, undefined, {}];
  pause(false);
  find("main").replaceChildren();
  await refresh();
}

addEventListener("hashchange", draw);
for (const name of ["pointermove", "pointerdown"]) {
  addEventListener(name, ({ clientX: x, clientY: y }) => {
    pointer = { x, y };
    showTip();
  });
}
addEventListener("scroll", showTip);
find("#prefix").addEventListener("submit", (event) => {
  event.preventDefault();
  const bytes = new TextEncoder().encode(new FormData(event.target).get("prefix"));
  const prefix = btoa(String.fromCharCode(...bytes)).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
  browsed = {};
  location.hash = address({ prefix, from: "", filter: "" });
  draw();
});
find("#filter").addEventListener("input", ({ target }) => {
  history.replaceState(null, "", address({ filter: target.value }));
  draw();
});
find("#pause").addEventListener("click", () => {
  pause(!isPaused);
  draw();
});
find("#logout").addEventListener("click", () => becomeUser(""));
find("#login").addEventListener("submit", async (event) => {
  event.preventDefault();
  const body = JSON.stringify(Object.fromEntries(new FormData(event.target)));
  event.target.reset();
  const answer = await fetch("login", { method: "POST", body }).then((response) => response.json()).catch((error) => error);
  find("output").textContent = answer.message ?? "";
  await becomeUser(answer.token ?? "");
});

async function keepFresh() {
  try {
    await refresh();
  } finally {
    setTimeout(keepFresh, REFRESH_MS);
  }
}
keepFresh();
