// Shows the report of the member. The reader's choices are stored behind the # of the address, so that a link
// opens the same view.

import { element, update } from "./dom.js";

const REFRESH_MS = 2000;
// A report waits 2 s for a silent member, perhaps behind another one.
const REPORT_TIMEOUT_MS = 6000;
const LIST_TIMEOUT_MS = 30_000;
// The error of a login that failed because of an outage is shown at least this long.
const LOGIN_ERROR_MS = 5000;
// After this long without a sync, the page shows the age of the last measurement.
const IDLE_SECONDS = 5;
const FIRST_ROWS = 12;
// The overview has the events of this time.
const OVERVIEW_MS = 3_600_000;
// An older figure would pass for the present one in a legend.
const RECENT_SAMPLES = 10;
const BROWSED = ["keys", "leases"];
// The tabs whose name in the address differs from the name of their view in the report.
const VIEW_OF_TAB = new Map([["storage", "fill"], ["requests", "load"]]);
// This table leads its tab, because the other tables count the bytes of responses only.
const WRITERS = "Largest writers of the last five minutes";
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
const viewOf = (tab) => VIEW_OF_TAB.get(tab) ?? tab;
// The health and the findings always show the latest response of the member. The tables and charts show `shown`,
// which is older while the page is paused or their text is selected.
let latest;
let shown;
// Why the last refresh has failed.
let failure;
let isPaused = false;
// The page of keys or leases that the member has sent, and its address.
let browsed = {};
let pointer;
// When the last login attempt failed because of an outage, or undefined.
let loginFailedAt;

function card(tone, title, ...children) {
  return element("section", { class: `card ${tone}`, "data-key": title }, element("h2", {}, title), ...children);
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
    element("div", { class: "finding", "data-key": title }, element("h2", {}, heading + title), element("p", {}, evidence)));
  return element("section", { class: `card ${tone}`, "data-code": code, "data-key": code },
    ...lines, element("p", { class: "dim" }, ...steps));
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

// Clearer names for titles, columns and values. The report keeps the names on the left, because scripts parse them.
const HEADINGS = {
  "Age of backup": "Age of newest backup",
  "By kind": "By Kubernetes resource or top-level prefix",
  Calls: "Count",
  Clock: "Clock offset",
  "Disk of": "Waited for disk of",
  For: "Blocked for",
  Holds: "Memory held",
  Lag: "Entries behind",
  Lists: "List requests",
  Mean: "Mean latency",
  Network: "Replication",
  "Now/s": "Recent rate/s",
  "Refused calls": "Refused requests",
  "Runs for": "Uptime",
  Sent: "Response bytes",
  Sync: "Fsync time",
  Unpacked: "Uncompressed",
  "With history": "With old revisions",
};
const VALUES = {
  "Age of backup": { "no --backup-to": "backups are not configured" },
  Lists: { "full speed": "not throttled", slowed: "throttled" },
};

const badge = (role) => element("span", { class: "badge", "data-role": role }, role);
const isSilent = ({ state, etcd_version }) => !state && !etcd_version;
const roleOf = (member, row) => (member.is_unstarted && isSilent(member) ? "not started" : row[1][0]);
const rolesIn = ([report, [members]]) => report.members.map((member, at) => roleOf(member, members.rows[at]));
const counted = (count, noun) => `${count} ${noun}${count === 1 ? "" : "s"}`;

// A member that does not answer gets all cells, and those that show a fault are marked.
function membersTable(members, report) {
  const rows = members.rows.map((row, at) => {
    const member = report.members[at];
    const { state } = member;
    const isFault = {
      "Disk free": state?.is_disk_full,
      Sync: state?.disk_stall_ms >= 1000,
      Database: state?.quota_bytes > 0 && state.database_bytes >= state.quota_bytes,
    };
    const idle = state?.history.findIndex(({ sync_ms }) => sync_ms != null);
    const notes = {
      Sync: idle >= IDLE_SECONDS ? ` (${idle} s ago)` : "",
      Database: state?.quota_bytes > 0 ? ` (${Math.round((100 * state.database_bytes) / state.quota_bytes)} %)` : "",
    };
    const cells = members.columns.map((name, column) => {
      if (name === "Role") return [roleOf(member, row)];
      const [text, number] = name === "Sync" && idle < 0 ? ["no recent writes", 0] : row[column] ?? [];
      return [(text || "unknown") + (notes[name] ?? ""), number, undefined, isFault[name] ? "fault" : ""];
    });
    return Object.assign(cells, { kind: isSilent(member) && !(member.is_unstarted && member.is_learner) ? "silent" : "" });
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
  if (voters.length === 0) return ["urgent", `${served_by} has not joined its cluster yet`, "The member's log says what it is waiting for."];
  if (findings.some(({ code }) => code === "no-leader")) {
    const cause = answering < quorum ? "No quorum" : "No leader";
    return ["urgent", `${cause}: ${served_by} cannot serve writes`, `${reach}, and a quorum needs ${quorum}.`];
  }
  const leader = members.find((_, at) => roles[at] === "leader");
  const detail = `${reach}.${leader ? ` The leader is ${leader.name}.` : ""}`;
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

// The health in the latest report, or the reason why there is no report.
function liveHealth() {
  if (!failure) return health(latest[0], rolesIn(latest));
  return ["urgent", `Health unknown: ${latest?.[0].served_by ?? "the member"} gives no report`,
    `${failure} Open the status page of another member, or run "kelson doctor".`];
}

// The findings of a member that no longer responds may be obsolete, so they are not shown.
const liveFindings = () => (failure ? [] : latest[0].findings);

function drawHealth() {
  const [tone, headline, detail] = liveHealth();
  Object.assign(find("#health"), { className: `card ${tone}`, hidden: false });
  write("#health h2", headline);
  write("#health p span", detail);
  find("#advice").hidden = liveFindings().every(({ is_remark }) => is_remark);
  const roles = failure ? [] : rolesIn(latest);
  update(find("#health ul"), roles.map((role, at) => element("li", {}, `${latest[0].members[at].name} `, badge(role))));
  document.title = `${tone === "good" ? "" : `⚠ ${headline} · `}Kelson ${latest?.[0].served_by ?? ""}`;
}

// Marks the tables and charts while they are not being refreshed, and says why.
function drawStaleness() {
  const time = shown && timeOf(shown[0]);
  const current = "The health and the findings stay current.";
  let text = "";
  if (shown && failure) text = `The tables show the last report, of ${time}.`;
  else if (shown && isPaused) text = `The tables are paused at ${time}. ${current}`;
  else if (shown !== latest) text = `The tables are held at ${time} while text in them is selected. ${current}`;
  write("#held", text);
  find("#held").hidden = !text;
  find("main").classList.toggle("stale", Boolean(text));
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
  const textOf = ([text], at) => VALUES[columns[at]]?.[text] ?? text;
  const rows = allRows.filter((row) => row.some((cell, at) => textOf(cell, at).toLowerCase().includes(filter.toLowerCase())));
  const most = ["events", ...BROWSED].includes(view) ? 100 : FIRST_ROWS;
  const isWhole = all === title;
  const more = rows.length <= most ? "" :
    element("a", { href: address({ all: isWhole ? "" : title }), "data-key": "all" }, isWhole ? "Show fewer" : `Show all ${rows.length}`);
  const frame = (...content) => element("section", { class: "card", "data-key": title },
    element("div", { class: "heading" }, element("h2", {}, HEADINGS[title] ?? title), ...controls, more),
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
    element("a", { href: address({ sort: name }) }, at === by ? `${headings[at]} ▾` : headings[at]));
  const cell = (given, at) => {
    const [, , href, mark = ""] = given;
    const isHidden = shown[2].isAnonymous && ["Client URLs", "Peer URLs", "Runs for"].includes(columns[at]);
    const text = isHidden ? "hidden" : textOf(given, at);
    const kind = `${text.length > 24 ? "long" : kinds[at]} ${isHidden || (view === "overview" && text === "unknown") ? "unknown" : mark}`;
    const content = href ? element("a", { href }, text) : columns[at] === "Role" ? badge(text) : text;
    return element("td", { class: kind, "data-column": headings[at] }, element("div", {}, content));
  };
  const line = (row) => element("tr", { class: row.kind ?? "", "data-key": row[0][0] }, ...row.map(cell));
  return frame(element("table", {},
    element("thead", {}, element("tr", {}, ...columns.map(heading))),
    element("tbody", {}, ...(isWhole ? rows : rows.slice(0, most)).map(line))));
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
    // etcd members report no figures, and earlier versions report no percentiles.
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
  return element("section", { class: "card strip", "data-key": "strip" }, drawing("ticks", "Events", 1000, describe, ...strokes),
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
  const page = await get(url, LIST_TIMEOUT_MS).catch(({ message }) => ({ refusal: `${message} Trying again.` }));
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
  const steps = [["All keys", ""], ...path].flatMap(([name, prefix]) => [" › ", element("a", { href: folder(prefix), "data-key": prefix }, name)]);
  const parts = view === "keys" ? [element("p", { class: "card", "data-key": "path" }, ...steps.slice(1))] : [];
  if (!listed) return [...parts, element("p", { class: "card dim" }, refusal ?? "Loading …")];
  const rows = listed.rows.map(([[name], ...rest], at) => [[name, null, folders[at] && folder(folders[at])], ...rest]);
  const controls = [
    element("span", { class: "dim" }, isLoading ? "Loading …" : `Read at ${timeOf(browsed)}`),
    element("button", { id: "again" }, "Read again"),
    next ? element("a", { href: address({ from: next }), "data-key": "next" }, "Next page") : "",
    from ? element("a", { href: address({ from: "" }), "data-key": "first" }, "First page") : "",
  ];
  const isPart = (next || from) && (filter || listed.columns.includes(sort));
  const hint = view === "keys" ? " To find a key in the whole folder, give its beginning as the prefix." : "";
  const coverage = isPart ? `Filter and order cover only the ${rows.length} rows of this page.${hint}` : "";
  return [...parts, table({ ...listed, rows, controls, coverage })];
}

// If the update removes the control that has the focus, the focus moves to another control of the content.
function updateMain(parts) {
  const main = find("main");
  const hadFocus = main.contains(document.activeElement);
  update(main, parts);
  if (hadFocus && !main.contains(document.activeElement)) (find("#again") ?? find("main a"))?.focus();
}

// Shows who is logged in, and why names are hidden or public.
function drawAccess() {
  const [{ is_restricted }, , { user, hasLogin, isPublic, isReady }] = latest;
  find("#public").hidden = !isPublic;
  find("#unready").hidden = !is_restricted || isReady;
  find("#certificate").hidden = !is_restricted || !isReady || hasLogin;
  find("#login").hidden = !is_restricted || !hasLogin;
  find("#login .anonymous").hidden = Boolean(user);
  find("#login .restricted").hidden = !user;
  find("#user").hidden = !user;
  write("#user span", user && `Logged in as ${user}${sessionStorage.token ? "" : " by client certificate"}`);
  find("#logout").hidden = !sessionStorage.token;
}

function drawContent() {
  const [report, [members, ...others], { isAnonymous }, events] = shown;
  const tables = [membersTable(members, report), ...others.toSorted((one, other) => (other.title === WRITERS) - (one.title === WRITERS))];
  write("#cluster", `cluster ${report.cluster_id} · member ${report.served_by}`);
  const view = [...tables.map((each) => each.view), ...BROWSED].find((each) => each === viewOf(choices().view)) ?? "overview";
  for (const link of find("nav").children) link.setAttribute("aria-current", viewOf(link.hash.split("=")[1]) === view);
  if (find("#filter").value !== (choices().filter ?? "")) find("#filter").value = choices().filter ?? "";
  find("#prefix").hidden = view !== "keys";
  if (!BROWSED.includes(view)) browsed = {};
  const parts = BROWSED.includes(view) ? list(view) : tables.filter((each) => each.view === view).map(table);
  const strip = (events) => (isAnonymous ? [] : [eventStrip(events, report.time)]);
  if (view === "events") parts.unshift(...strip(events));
  if (view === "overview") {
    const findings = (areRemarks) => findingCards(liveFindings().filter(({ is_remark }) => is_remark === areRemarks));
    parts.splice(0, 1, ...findings(false), parts[0], ...findings(true));
    const lately = events.filter(({ unix_ms }) => Date.parse(report.time) - unix_ms < OVERVIEW_MS);
    parts.splice(-1, 0, ...strip(lately), element("div", { class: "charts" }, ...CHARTS.map((each) => chart(each, report, events))));
  }
  updateMain(parts);
  write("footer", `As ${report.served_by} saw it at ${timeOf(browsed.time ? browsed : report)}`);
}

// Whether text in a table or chart is selected. New figures would replace that text, or move its row.
function isSelecting() {
  const selection = getSelection();
  const parts = document.querySelectorAll("main > :not([data-code])");
  return !selection.isCollapsed && [...parts].some((part) => selection.getRangeAt(0).intersectsNode(part));
}

function draw() {
  if (!latest && !failure) return;
  if (!shown || !(isPaused || isSelecting())) shown = latest;
  drawHealth();
  drawStaleness();
  if (!shown) return;
  drawAccess();
  drawContent();
  showTip();
}

// Sends a request with the token of the login. The message of each error is a sentence for the reader.
async function request(url, timeoutMs, options = {}) {
  const { token } = sessionStorage;
  try {
    const response = await fetch(url, { headers: token ? { token } : {}, signal: AbortSignal.timeout(timeoutMs), ...options });
    return { status: response.status, text: (await response.text()).trim() };
  } catch (cause) {
    const isLate = cause.name === "TimeoutError";
    throw new Error(isLate ? `The member did not respond within ${timeoutMs / 1000} s.` : "The connection to the member failed.", { cause });
  }
}

async function get(url, timeoutMs) {
  const { token } = sessionStorage;
  const { status, text } = await request(url, timeoutMs);
  // A response to a request from before a login or logout must not appear after it.
  if (token !== sessionStorage.token) return get(url, timeoutMs);
  if (status !== 200) throw new Error(`The request failed with status ${status}: ${text || "no reason given"}.`);
  return JSON.parse(text);
}

function notify(text) {
  write("#notice", text);
  find("#notice").hidden = !text;
}

function showLoginError(text, isOutage = false) {
  write("output", text);
  loginFailedAt = isOutage ? performance.now() : undefined;
}

// Forgets the token, and everything on the page or in its address that the user was allowed to see.
function forgetLogin() {
  sessionStorage.removeItem("token");
  history.replaceState(null, "", `#${new URLSearchParams({ view: choices().view ?? "overview" })}`);
  for (const input of document.querySelectorAll("#prefix input, #filter")) input.value = "";
  forgetReports();
}

function forgetReports() {
  [latest, shown, browsed] = [undefined, undefined, {}];
  document.title = "Kelson";
  for (const selector of ["main", "footer", "#cluster", "#tip", "#health h2", "#health p span", "#health ul", "#user span"]) {
    find(selector).replaceChildren();
  }
  for (const selector of ["#health", "#held", "#tip", "#user"]) find(selector).hidden = true;
}

const accessIn = ([{ is_restricted }, , { user, isAnonymous }]) => JSON.stringify([is_restricted, user, isAnonymous]);

async function refresh() {
  try {
    const response = await get("page.json", REPORT_TIMEOUT_MS);
    if (sessionStorage.token && !response[2].user) {
      forgetLogin();
      notify("Your login has ended, because its token has expired, users or roles have changed, or the member has restarted.");
    } else if (latest && accessIn(latest) !== accessIn(response)) {
      // Neither a pause nor a selection keeps names that the reader may no longer see.
      forgetReports();
    }
    [latest, failure] = [response, undefined];
    const hasLeader = response[0].findings.every(({ code }) => code !== "no-leader");
    if (hasLeader && performance.now() - loginFailedAt > LOGIN_ERROR_MS) showLoginError("");
    if (browsed.refusal && !browsed.isLoading) readList(browsed.url);
  } catch (error) {
    failure = error.message;
  }
  draw();
}

// Makes the member delete a token, and returns whether the member has confirmed the deletion.
function revoke(token) {
  return request("logout", REPORT_TIMEOUT_MS, { method: "POST", headers: { token } }).then(({ status }) => status === 200, () => false);
}

async function logOut() {
  const { token } = sessionStorage;
  forgetLogin();
  notify("Logging out …");
  const [isRevoked] = await Promise.all([revoke(token), refresh()]);
  notify(isRevoked ? "You have logged out, and the member has revoked the token." :
    "This browser has forgotten the token, but the member did not confirm the logout. The token may stay valid until it expires or the member restarts.");
}

// A failed attempt changes neither the current login nor the user name in the form.
async function logIn(form) {
  const body = JSON.stringify(Object.fromEntries(new FormData(form)));
  form.elements.password.value = "";
  showLoginError("");
  let response;
  try {
    response = await request("login", LIST_TIMEOUT_MS, { method: "POST", headers: {}, body });
  } catch ({ message }) {
    return showLoginError(`The login failed. ${message}`, true);
  }
  const { token, message = response.text } = response.text.startsWith("{") ? JSON.parse(response.text) : {};
  if (!token) return showLoginError(`The login failed: ${message}`, response.status >= 500);
  if (sessionStorage.token) revoke(sessionStorage.token);
  sessionStorage.token = token;
  form.reset();
  notify("");
  forgetReports();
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
find("main").addEventListener("click", ({ target }) => {
  if (target.id === "again") readList(browsed.url);
});
find("#advice").addEventListener("click", () => scrollTo(0, 0));
find("#pause").addEventListener("click", () => {
  isPaused = !isPaused;
  write("#pause", isPaused ? "Resume" : "Pause");
  find("#pause").classList.toggle("active", isPaused);
  draw();
});
find("#logout").addEventListener("click", logOut);
find("#login").addEventListener("submit", (event) => {
  event.preventDefault();
  logIn(event.target);
});

async function keepFresh() {
  try {
    await refresh();
  } finally {
    setTimeout(keepFresh, REFRESH_MS);
  }
}
keepFresh();
