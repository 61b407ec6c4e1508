"use strict";
// Data from nodes is never parsed as HTML: string children become text nodes.
const fill = (parent, ...children) => { parent.replaceChildren(...children.flat()); return parent; };
const make = (create) => (name, attributes = {}, ...children) => {
  const element = create(name);
  for (const [key, value] of Object.entries(attributes)) if (value !== false) element.setAttribute(key, value);
  return fill(element, ...children);
};
const html = make((name) => document.createElement(name));
const svg = make((name) => document.createElementNS("http://www.w3.org/2000/svg", name));
const byId = (id) => document.getElementById(id);
const clock = () => performance.timeOrigin + performance.now();
const formatInteger = (number) => Math.round(number).toLocaleString("en");
const millis = (value) => value >= 99.5 ? formatInteger(value) : value.toFixed(value >= 9.95 ? 1 : 2);
const formatBytes = (bytes) => {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, bytes)) / 10));
  return power ? `${(bytes / 1024 ** power).toFixed(1)} ${"KMGT"[power - 1]}iB` : `${bytes} bytes`;
};
// Returns the attributes that shrink an SVG text to `width`, if its characters are about `pitch` wide.
const fit = (text, pitch, width) => text.length * pitch > width ? { style: `font-size:${Math.max(9, 1.7 * width / text.length)}px`, textLength: width, lengthAdjust: "spacingAndGlyphs" } : {};
const formatList = (names, word) => names.length < 2 ? names.join("") : `${names.slice(0, -1).join(", ")} ${word} ${names.at(-1)}`;

// Each member streams its state. It counts as unresponsive after this long without an update.
const UNRESPONSIVE_MS = 2500;
const feeds = new Map(); // by node id
const streams = new Map(); // by URL
let clusterId = null, members = [], samples = [], chosen = null, playing = 0, isDirty = true;
const nameOf = (id) => members.find((member) => member.id === id)?.name ?? String(id);

// The node fills this in if the page needed a password. Every member accepts it.
const ticket = "{ticket of the login}";
const withTicket = (url) => ticket ? `${url}${url.includes("?") ? "&" : "?"}ticket=${ticket}` : url;

// Whether the page was opened through `kv_client view`, which relays the event streams of all nodes.
const isViaClient = location.search === "?proxy";
// A node serves this page only at "/", so any other path is the prefix of a reverse proxy.
const isProxied = location.pathname !== "/";
const prefix = location.pathname.replace(/\/?$/, "/");
const eventsOf = (id, address) => isProxied ? `${location.origin}${prefix}node/${id}/events`
  : isViaClient ? `/events?of=${address}` : `${location.protocol}//${address}/events`;

const HOME_URL = `${location.origin}${prefix}events`;
const LOGIN_NEEDED = "This page has no valid login. Reload it to log in.";

// Returns why the node at `url` does not send its events, or null if it cannot be reached.
// An `EventSource` reveals neither the status nor the body of a rejection, so this asks again.
async function rejectionAt(url) {
  const credentials = location.protocol === "https:" ? "include" : "same-origin";
  const response = await fetch(withTicket(url), { mode: "no-cors", credentials, signal: AbortSignal.timeout(5000) });
  // The browser hides the response of another origin. That of `kv_client view` may stand for a dead node.
  if (response.type === "opaque") return isViaClient ? null : "A node rejects this page. Open the live view at the address of a running node, and log in if it asks.";
  if (![403, 503].includes(response.status)) return null;
  const reason = (await response.text()).trim().slice(0, 200);
  return reason.startsWith("authentication is on") ? LOGIN_NEEDED : `A node rejects this page: ${reason}`;
}

// The events from one URL. A URL does not identify a node: a proxy may choose another one for each
// connection, and another cluster may take over the address. Only a state says whose events they are.
class Stream {
  static follow(url) { if (!streams.has(url)) streams.set(url, new Stream(url)); }
  constructor(url) { this.url = url; this.open(); }
  open() {
    // Other nodes may also require the browser's client certificate.
    const source = this.source = new EventSource(withTicket(this.url), { withCredentials: location.protocol === "https:" });
    const steps = new Map();
    source.addEventListener("step", (event) => steps.set(event.lastEventId, JSON.parse(event.data)));
    source.addEventListener("state", (event) => this.onState(JSON.parse(event.data), steps));
    source.onerror = async () => {
      const isRejected = source.readyState === EventSource.CLOSED;
      // The browser's own reconnection would ask for the steps after the last one, even of another node.
      source.close();
      this.hasFailed = true;
      for (const feed of feeds.values()) if (feed.stream === this) feed.updatedAt = -Infinity;
      isDirty = true;
      this.rejection = isRejected ? await rejectionAt(this.url).catch(() => null) : null;
      setTimeout(() => streams.get(this.url) === this && this.open(), isRejected ? 2000 : 500);
    };
  }
  close() { this.source.close(); streams.delete(this.url); }
  onState(report, steps) {
    const { node, cluster_id } = report.state;
    this.rejection = null;
    // A node that is waiting for a cluster reports no id.
    clusterId ??= cluster_id;
    if (cluster_id && cluster_id !== clusterId) {
      // The page shows the cluster that is at its own address.
      if (this.url !== HOME_URL) return;
      for (const stream of streams.values()) if (stream !== this) stream.close();
      feeds.clear();
      [clusterId, samples, chosen, loop.node, loop.held] = [cluster_id, [], null, null, null];
      stop();
    }
    if (!feeds.has(node)) feeds.set(node, new Feed());
    const feed = feeds.get(node);
    // Two URLs may lead to the same node, whose turns must not be listed twice.
    if (feed.isFresh && feed.stream !== this) return;
    feed.stream = this;
    for (const [id, step] of steps) feed.steps.set(id, step);
    feed.onState(report);
    for (const { id, address } of report.state.members) if (address && !stateOf(id)) Stream.follow(eventsOf(id, address));
  }
}

// A node's reports.
class Feed {
  steps = new Map();
  turns = [];
  offset = Infinity;
  updatedAt = -Infinity;
  onState({ at_us, state, loop, turns = [] }) {
    // Estimate the offset between the node's clock and the browser's as the smallest delay seen.
    this.offset = Math.min(this.offset, clock() - at_us / 1000);
    this.updatedAt = clock();
    this.state = state;
    this.loop = loop && { ...loop, at_us };
    this.turns = latestTurns([...this.turns, ...turns]);
    // Use the member list of the node with the highest commit index, which is the most up to date.
    const states = [...feeds.values()].filter((feed) => feed.isFresh).map((feed) => feed.state);
    members = states.reduce((best, next) => next.commit > best.commit ? next : best).members;
    if (state.role === "leader") sample(state);
    isDirty = true;
  }
  get isFresh() { return clock() - this.updatedAt < UNRESPONSIVE_MS; }
}
const fresh = () => members.map(({ id }) => feeds.get(id)).filter((feed) => feed?.isFresh).map((feed) => feed.state);
const stateOf = (id) => feeds.get(id)?.isFresh ? feeds.get(id).state : null;
const hasLink = (state, id) => state.members.some((member) => member.id === id && member.link);
const isSeen = (id) => fresh().some((other) => other.node !== id && hasLink(other, id));
// Two nodes are linked if both report the link. If one is unresponsive, the other's report decides.
const areLinked = (a, b) => {
  const reports = [[a, b], [b, a]].filter(([id]) => stateOf(id)).map(([id, other]) => hasLink(stateOf(id), other));
  return reports.length > 0 && reports.every(Boolean);
};

function overview() {
  const reports = fresh();
  const rejection = [...streams.values()].find((stream) => stream.rejection)?.rejection;
  if (!feeds.size && !streams.get(HOME_URL)?.hasFailed) return ["", "Connecting …"];
  if (!reports.length) return ["bad", rejection ?? "Cannot reach any node. Retrying …"];
  const waiting = reports.find((state) => !state.cluster);
  if (waiting && !reports.some((state) => state.cluster)) return ["warn", `There is no cluster yet: ${waiting.waiting_for}.`];
  const voters = members.filter(({ votes }) => votes).map(({ id }) => id), majority = Math.floor(voters.length / 2) + 1;
  const around = (id) => voters.filter((other) => other === id ? stateOf(id) || isSeen(id) : areLinked(id, other));
  const group = reports.map((state) => around(state.node)).reduce((largest, next) => next.length > largest.length ? next : largest);
  if (group.length < majority) {
    const missing = voters.filter((id) => !group.includes(id)), count = majority - group.length;
    return ["bad", `No majority: writes are waiting for ${count > 1 ? `${count} of the nodes` : "node"} ${formatList(missing.map(nameOf), count > 1 ? "and" : "or")}.`];
  }
  const term = Math.max(...reports.map((state) => state.term));
  const leader = reports.find((state) => state.term === term && state.leader)?.leader;
  // The leader may have stepped down before its followers have noticed.
  if (!leader || stateOf(leader) && stateOf(leader).role !== "leader") return ["warn", "No leader: an election is in progress."];
  const spare = around(leader).length - majority;
  if (spare < 0) return ["warn", `The leader, node ${nameOf(leader)}, is not responding. If this continues, the others will elect a new leader.`];
  if (voters.length === 1) return ["good", `Node ${nameOf(leader)} leads term ${term} as the only voter. If it fails, writes stop.`];
  const may = ["no other may fail", "one may fail", "two may fail"][spare] ?? `${spare} may fail`;
  const nodes = voters.length < members.length ? "voters" : "nodes";
  return [spare ? "good" : "warn", `Node ${nameOf(leader)} leads term ${term}. ${spare + majority} of ${voters.length} ${nodes} are connected; ${may}.`];
}

// Returns the quota as the most up-to-date node reports it.
const latestQuota = () => fresh().filter(({ quota }) => quota).sort((a, b) => b.applied - a.applied)[0]?.quota;

// Several nodes may report the same warning. Only two lines are visible, so corruption comes first.
function drawWarnings() {
  const kinds = new Map(fresh().flatMap((state) => state.warnings ?? []).map(({ kind, message }) => [message, kind]));
  const alarm = latestQuota()?.alarm;
  if (alarm) kinds.set(alarm, "quota");
  const sorted = [...kinds].sort(([, a], [, b]) => (b === "corrupt") - (a === "corrupt"));
  const label = (place) => sorted.length > 1 ? `Warning ${place + 1} of ${sorted.length}` : "Warning";
  fill(byId("warnings"), sorted.map(([message, kind], place) => html("p", { class: kind }, `${label(place)}: ${message}`)));
}

// Returns the share of a node's election timeout that is left, or 0 if it reports no timer.
function timerOf({ state, offset }) {
  if (!state?.deadline_us) return 0;
  const left = state.deadline_us / 1000 + offset - clock();
  return Math.min(1, Math.max(0, left / (state.patience_us / 1000)));
}

// Returns what `drawRing` and `drawLogs` need to know about each member. A node that does not
// report has an `absence`, which says why, and keeps its last known state.
function liveNodes() {
  return members.map(({ id, votes }) => {
    const feed = feeds.get(id), isFresh = Boolean(stateOf(id));
    const absence = isFresh ? null : isSeen(id) ? "unresponsive" : "unreachable";
    const timer = isFresh ? timerOf(feed) : 0;
    return { id, name: nameOf(id), votes, state: feed?.state, absence, timer };
  });
}

// Returns the centres of `count` nodes on an ellipse that fills the picture.
function ringCentres(count) {
  if (count === 1) return [{ x: 184, y: 145 }];
  const angles = Array.from({ length: count }, (_, place) => 2 * Math.PI * place / count);
  const depth = Math.max(...angles.map((angle) => 1 - Math.cos(angle)));
  return angles.map((angle) => ({
    x: 184 + 136 * Math.sin(angle),
    y: 62 + 166 * (1 - Math.cos(angle)) / depth,
  }));
}
const nodeRadius = (count) => Math.min(32, 170 / count);

// Returns every pair of `items` once.
const pairsOf = (items) =>
  items.flatMap((one, place) => items.slice(place + 1).map((other) => [one, other]));

function roleOf({ state, absence, votes }) {
  if (absence) return absence;
  if (!state.cluster) return "waiting";
  return votes || state.role.endsWith("candidate") ? state.role : "non-voter";
}

function drawTimer(share, radius) {
  const length = 2 * Math.PI * radius;
  const dashes = `${length * share} ${length}`;
  const style = { class: "timer", "stroke-dasharray": dashes, transform: "rotate(-90)" };
  return svg("circle", { r: radius, ...style });
}

// Returns the style that gives an element and its children the colour of a term, as `--term`.
const colourOf = (term) => `--term:var(${term === undefined ? "--soft" : `--t${term % 6}`})`;

function drawNode(node, { x, y }, radius) {
  const { name, state, absence, timer } = node, role = roleOf(node);
  const look = absence ? "gone" : role.endsWith("candidate") ? "candidate" : state.role;
  const term = state ? `term ${state.term}` : "";
  // The role is on the outer side of the node, where no link crosses it.
  const roleY = y < 145 ? -radius - 13 : radius + 22;
  return svg("g", { class: look, style: colourOf(state?.term), transform: `translate(${x} ${y})` },
    svg("circle", { r: radius, class: "node" }),
    timer ? drawTimer(timer, radius + 5) : [],
    svg("text", { y: -1, class: "id", ...fit(name, 14, radius * 1.6) }, name),
    svg("text", { y: 16, class: "term", ...fit(term, 6.5, radius * 1.6) }, term),
    svg("text", { y: roleY, class: "label" }, role));
}

function drawRing(nodes = liveNodes(), isLinked = areLinked) {
  const centres = ringCentres(nodes.length), radius = nodeRadius(nodes.length);
  const links = pairsOf([...nodes.keys()]).map(([one, other]) => {
    const [{ x: x1, y: y1 }, { x: x2, y: y2 }] = [centres[one], centres[other]];
    const look = isLinked(nodes[one].id, nodes[other].id) ? "link" : "link lost";
    return svg("line", { x1, y1, x2, y2, class: look });
  });
  fill(byId("ring"), links, nodes.map((node, place) => drawNode(node, centres[place], radius)));
  byId("hint").textContent = nodes.some(({ state }) => state?.deadline_us)
    ? "The ring around a follower is its election timer, which each heartbeat resets."
    : "The leader handles all writes. If it fails, the others elect a new leader.";
}

const LOG_COLUMNS = 12;
// A cell is three digits wide.
const abbreviate = (number) => number < 1000 ? String(number) : `…${String(number).slice(-2)}`;
const termAt = (state, index) => state?.terms[index - (state.last - state.terms.length + 1)];

// Returns the match index that a leader has for each follower, by node id.
function matchesOf(state) {
  const followers = state?.role === "leader" ? state.members : [];
  const known = followers.filter(({ id, match }) => id !== state.node && match !== null);
  return new Map(known.map(({ id, match }) => [id, match]));
}

function drawEntry(state, index, isMatch, commandOf) {
  const term = termAt(state, index);
  if (term === undefined) return html("i");
  const look = `entry${index <= state.commit ? " committed" : ""}${isMatch ? " match" : ""}`;
  const style = colourOf(term), title = `entry ${index}, term ${term}`, command = commandOf?.(index, term);
  return html("i", { class: look, style, title }, abbreviate(term), command ? html("small", { title: command }, command) : []);
}

function describeLog({ last, commit, applied, snapshot }, match) {
  return [
    `last ${formatInteger(last)}`,
    `committed ${formatInteger(commit)}`,
    `applied ${formatInteger(applied)}`,
    match !== undefined && `match index ${formatInteger(match)}`,
    snapshot && `snapshot up to ${formatInteger(snapshot)}`,
  ].filter(Boolean).join(" · ");
}

// Nodes do not report their commands, but the playground knows them and passes `commandOf`.
function drawLogs(nodes = liveNodes(), columns = LOG_COLUMNS, commandOf = null) {
  const last = Math.max(columns, ...nodes.map(({ state }) => state?.last ?? 0));
  const indexes = Array.from({ length: columns }, (_, place) => last - columns + 1 + place);
  // A deposed leader may not have noticed its successor yet, so use the one with the highest term.
  const leaders = nodes.filter(({ state, absence }) => !absence && state.role === "leader");
  const matches = matchesOf(leaders.sort((a, b) => b.state.term - a.state.term)[0]?.state);
  const row = (look, title, cells, ...rest) => html("div", { class: look },
    html("span", {}, title), html("div", { class: "cells" }, cells), rest);
  const head = indexes.map((index) => html("span", { title: index }, abbreviate(index)));
  fill(byId("logs"), row("log indexes", "index", head), nodes.map(({ id, name, state, absence }) =>
    row(absence ? "log gone" : "log", `node ${name}`,
      indexes.map((index) => drawEntry(state, index, matches.get(id) === index, commandOf)),
      html("div", { class: "numbers" }, state ? describeLog(state, matches.get(id)) : absence))));
}

function sample({ node, commits, commits_up_to_us }) {
  const at = clock();
  if (at - (samples.at(-1)?.at ?? 0) < 950) return;
  samples = samples.filter((old) => at - old.at < 61000);
  samples.push({ at, node, commits, classes: [...commits_up_to_us, [Infinity, commits]] });
}

// Returns the `share` quantile of the commit latency between two samples, in ms, interpolated within its bucket.
function quantile(before, after, share) {
  const counts = after.classes.map(([, count], place) => count - before.classes[place][1]);
  const wanted = share * counts.at(-1), place = counts.findIndex((count) => count >= wanted && count > 0);
  const [low, below] = place ? [after.classes[place - 1][0], counts[place - 1]] : [0, 0];
  const high = Math.min(after.classes[place][0], 10e6);
  return (low + (high - low) * (wanted - below) / (counts[place] - below)) / 1000;
}

function drawMetrics() {
  const points = samples.slice(1).map((after, place) => {
    // Average over up to five samples, because some seconds may have no entries.
    const before = samples.slice(Math.max(0, place - 4), place + 1).find(({ node, commits }) => node === after.node && commits <= after.commits);
    if (!before) return { at: after.at, rate: 0 };
    const count = after.commits - before.commits, rate = count * 1000 / (after.at - before.at);
    return count ? { at: after.at, rate, p50: quantile(before, after, .5), p99: quantile(before, after, .99) } : { at: after.at, rate };
  });
  const curve = (names) => {
    const top = Math.max(1e-9, ...points.flatMap((point) => names.map((name) => point[name] ?? 0))) * 1.1;
    const lines = names.map((name) => {
      const known = points.filter((point) => point[name] !== undefined);
      const at = known.map((point) => `${(60 - (clock() - point.at) / 1000).toFixed(2)},${(1 - point[name] / top).toFixed(3)}`);
      return svg("polyline", { points: at.join(" "), class: name });
    });
    return svg("svg", { class: "curve", viewBox: "0 0 60 1", preserveAspectRatio: "none" }, lines);
  };
  // Without a leader there are no samples and no commits, so draw the gap as a rate of 0.
  const pauses = samples.slice(1).map(({ at }, place) => [samples[place].at, at]).filter(([from, to]) => to - from > UNRESPONSIVE_MS);
  points.push(...pauses.flatMap(([from, to]) => [from + 1000, to - 1000].map((at) => ({ at, rate: 0 }))));
  points.sort((a, b) => a.at - b.at);
  const now = points.at(-1), isNew = now && clock() - now.at < UNRESPONSIVE_MS;
  const [median, caption] = isNew && now.p50 !== undefined ? [`${millis(now.p50)} ms`, `median latency; 99th percentile ${millis(now.p99)} ms`] : ["–", "no entries"];
  fill(byId("metrics"),
    html("div", {}, html("b", {}, isNew ? now.rate && now.rate < 9.95 ? now.rate.toFixed(1) : formatInteger(now.rate) : "–"), html("span", {}, "entries per second"), curve(["rate"])),
    html("div", {}, html("b", {}, median), html("span", {}, caption), curve(["p50", "p99"])));
}

// Draws the data and the history as parts of the quota. Only the data can fill it.
function drawQuota() {
  const quota = latestQuota();
  if (!quota) return fill(byId("quota"));
  const { live_bytes: live, history_bytes: history, limit_bytes: limit, alarm } = quota;
  const percent = (bytes) => limit ? Math.min(100, 100 * bytes / limit) : 0;
  const use = limit ? `${formatBytes(live)} of ${formatBytes(limit)} (${Math.floor(percent(live))}%)` : `${formatBytes(live)}, no quota yet`;
  fill(byId("quota"), html("div", { class: alarm || percent(live) > 80 ? "bound full" : "bound" },
    html("b", {}, "data quota"), html("span", {}, use),
    html("div", {}, html("i", { style: `width:${percent(live)}%` }), html("i", { class: "history", style: `width:${percent(history)}%` }))),
    html("p", {}, `The history (grey) takes another ${formatBytes(history)}, and shrinks when the data needs the space.`));
}

function drawLimits() {
  const all = fresh().flatMap((state) => state.bounds.map((bound) => ({ ...bound, node: state.node, share: bound.used / bound.cap })));
  const fullest = all.sort((a, b) => b.share - a.share || a.name.localeCompare(b.name)).slice(0, 5);
  fill(byId("bounds"), fullest.map(({ name, node, used, cap, share }) => html("div", { class: share > .8 ? "bound full" : "bound" },
    html("b", {}, `${name.replaceAll("_", " ")}, node ${nameOf(node)}`), html("span", {}, `${formatInteger(used)} of ${formatInteger(cap)}`),
    html("div", {}, html("i", { style: `width:${Math.min(100, share * 100)}%` })))));
}

// The event loop. A step of a turn is [the function that performs it, microseconds, activities].
const TURN_ROWS = 6;
const loop = { node: null, showsRoutine: false, held: null, drawnChoice: "" };
const hasWritten = ({ steps }) => steps.some(([name, , activities]) => name === "write_and_sync_log" && activities.length);
// The first step is the poll, which only waits.
const busyMicros = ({ steps }) => steps.slice(1).reduce((sum, [, micros]) => sum + micros, 0);

// Returns the turns that the panel can show, so that heartbeats do not displace the last write.
function latestTurns(turns) {
  const kept = [...turns.slice(-TURN_ROWS), ...turns.filter(({ routine }) => !routine).slice(-TURN_ROWS), turns.findLast(hasWritten)];
  return turns.filter((turn) => kept.includes(turn));
}

// A click is lost if its button is replaced between press and release, so the rows are reused.
const turnRows = Array.from({ length: TURN_ROWS }, () => html("button", { class: "turn" }));
fill(byId("turns"), turnRows);

function drawLoopChoice(node) {
  const mark = JSON.stringify([members.map(({ id }) => [id, nameOf(id)]), node, loop.showsRoutine]);
  if (mark === loop.drawnChoice) return;
  loop.drawnChoice = mark;
  const option = (text, isPressed, change) => {
    const button = html("button", { "aria-pressed": isPressed }, text);
    button.onclick = () => { Object.assign(loop, change, { held: null }); isDirty = true; };
    return button;
  };
  fill(byId("loop-choice"), members.map(({ id }) => option(`Node ${nameOf(id)}`, id === node, { node: id })),
    option("Show heartbeats", loop.showsRoutine, { showsRoutine: !loop.showsRoutine }));
}

// A node stops reading from a client that has more unsent output than this.
const PAUSING_BYTES = 1 << 20;
const TIMER_CELLS = 6;

function drawSocket({ slot, kind, node, readable, writable, paused, input_bytes, output_bytes }) {
  const who = `#${slot} ${node ? `node ${nameOf(node)}` : kind}`;
  const readiness = [readable && "read", writable && "write"].filter(Boolean).join(", ") || "nothing";
  const cells = [who, readiness, paused ? "paused" : "on", formatBytes(input_bytes), formatBytes(output_bytes)];
  const style = `--filled:${Math.min(100, 100 * output_bytes / PAUSING_BYTES)}%`;
  return html("tr", { class: paused && "paused", style }, cells.map((text) => html("td", {}, text)));
}

function formatDelay(ms) {
  if (ms <= 0) return "due";
  return `in ${ms < 1000 ? `${Math.ceil(ms)} ms` : ms < 100e3 ? `${(ms / 1000).toFixed(1)} s` : `${formatInteger(ms / 60e3)} min`}`;
}

// Draws a node's sample of its sockets and timers. The delays count from `now_us` on that node's clock.
function drawSample(sample, now_us = sample?.at_us) {
  const { open = 0, sockets = [], timers = [] } = sample ?? {};
  const head = html("tr", {}, ["Socket", "Ready for", "Reading", "Read buffer", "Write buffer"].map((title) => html("th", {}, title)));
  const omitted = open - sockets.length;
  fill(byId("sockets"), html("table", {}, head, sockets.map(drawSocket)), omitted ? html("p", {}, `and ${formatInteger(omitted)} more`) : []);
  fill(byId("timers"), html("b", {}, "Next timers"), timers.slice(0, TIMER_CELLS).map(({ name, slot, due_us }) =>
    html("div", {}, slot === null ? name : `${name} #${slot}`, html("time", {}, formatDelay((due_us - now_us) / 1000)))));
}

function drawLoop() {
  const node = loop.held?.node ?? loop.node ?? fresh().find(({ role }) => role === "leader")?.node ?? members[0]?.id;
  drawSample(stateOf(node) && feeds.get(node).loop);
  drawTurns(node, feeds.get(node)?.turns);
}

// The playground passes the turn that its caption is about as `subject`, or null until that has run.
function drawTurns(node, all = [], subject = undefined) {
  drawLoopChoice(node);
  const listed = loop.held?.listed ?? all.filter(({ routine }) => loop.showsRoutine || !routine).slice(-TURN_ROWS).reverse();
  const shown = loop.held?.turn ?? (subject !== undefined ? subject : all.findLast(hasWritten) ?? listed[0] ?? all.at(-1));
  turnRows.forEach((row, place) => {
    const turn = listed[place];
    row.hidden = !turn;
    if (!turn) return;
    row.setAttribute("aria-pressed", turn === loop.held?.turn);
    row.onclick = () => { loop.held = turn === loop.held?.turn ? null : { node, listed, turn }; isDirty = true; };
    fill(row, html("time", {}, formatInteger(turn.number)), html("span", {}, turn.summary), html("time", {}, `${millis(busyMicros(turn) / 1000)} ms`));
  });
  if (!shown) return fill(byId("turn"), html("p", {}, subject === null ? "The turn that the caption is about has not run yet." : "This node has not reported a turn yet."));
  const note = loop.held ? " (click it again to resume)" : subject ? ", which the caption is about" : hasWritten(shown) ? ", the last that wrote the log" : "";
  fill(byId("turn"), html("h3", {}, `Turn ${formatInteger(shown.number)}${note}`), shown.steps.map(([name, micros, activities], place) => html("div", { class: activities.length ? "phase" : "phase idle" },
    html("code", {}, name), html("time", {}, `${millis(micros / 1000)} ms`),
    html("i", { style: `width:${place ? 100 * micros / Math.max(1, busyMicros(shown)) : 0}%` }),
    html("span", {}, activities.join(", ")))));
}

// Merges the election steps of all nodes. A gap of more than a second starts a new election.
const MESSAGES = ["pre-vote asked", "pre-vote answered", "vote asked", "vote answered"];
function elections() {
  const steps = [...feeds.values()].filter((feed) => feed.state).flatMap((feed) => [...feed.steps.values()]
    .filter((step) => step.what !== "snapshot")
    .map((step) => ({ ...step, node: feed.state.node, at: step.at_us / 1000 + feed.offset })));
  steps.sort((a, b) => a.at - b.at);
  const groups = [];
  steps.forEach((step, place) => {
    // A slow disk or a stalled voter can delay the first commit, which still belongs to the election of its term.
    const own = step.what === "first commit" && groups.find((group) => group.some(({ what, term }) => what === "elected" && term === step.term));
    if (!own && (!place || step.at - steps[place - 1].at > 1000)) groups.push([]);
    (own || groups.at(-1)).push(step);
  });
  return groups.flatMap(splitByWinner).filter((group) => group.some(({ what, way }) => what === "vote asked" && way === "out" || what === "elected")).slice(-6).reverse().map(describeElection);
}

// Separates elections that have followed each other within a second. A step belongs to the first term
// with a winner that is not before its own.
function splitByWinner(group) {
  const isWin = ({ what }) => what === "elected" || what === "new leader";
  const won = [...new Set(group.filter(isWin).map(({ term }) => term))].sort((a, b) => a - b);
  const parts = [...won, Infinity].map((last) => ({ last, steps: [] }));
  const requested = new Map();
  for (const [place, step] of group.entries()) {
    const { what, node, member, way } = step;
    if (way) requested.set(`${node} ${member} ${what} ${way}`, step.term);
    const request = `${node} ${member} ${REQUEST_OF[what]} ${way === "in" ? "out" : "in"}`;
    // A rejection carries the voter's term. A lost link has none, and belongs to its node's next leader.
    const term = step.granted === false ? requested.get(request) ?? step.term
      : step.term || (group.slice(place).find((it) => it.node === node && isWin(it))?.term ?? Infinity);
    parts.find(({ last }) => term <= last).steps.push(step);
  }
  return parts.map(({ steps }) => steps);
}

// Corrects the clock offsets between nodes from their message round trips, which is more precise than the
// browser's estimate. Returns the remaining uncertainty in ms.
function align(group) {
  const won = group.find(({ what }) => what === "elected");
  const centre = (won ?? group[0]).node;
  let error = 0;
  for (const node of new Set(group.map((step) => step.node))) {
    if (node === centre) continue;
    const delay = (from, to) => Math.min(...messages(group).filter((m) => m.from === from && m.to === to && m.sent && m.received).map((m) => m.received - m.sent));
    const [there, back] = [delay(centre, node), delay(node, centre)];
    if (!Number.isFinite(there + back)) continue;
    for (const step of group) if (step.node === node) step.at -= (there - back) / 2;
    error = Math.max(error, (there + back) / 2);
  }
  group.sort((a, b) => a.at - b.at);
  return error;
}

const REQUEST_OF = { "pre-vote answered": "pre-vote asked", "vote answered": "vote asked" };
function messages(group) {
  const found = [];
  const ends = group.filter(({ what }) => MESSAGES.includes(what));
  for (const { node, member, what, term, granted, at } of ends.filter(({ way }) => way === "out")) found.push({ from: node, to: member, what, term, granted, sent: at });
  for (const { node, member, what, term, granted, at } of ends.filter(({ way }) => way === "in")) {
    const sent = found.find((m) => m.from === member && m.to === node && m.what === what && m.term === term && !m.received);
    if (sent) sent.received = at; else found.push({ from: member, to: node, what, term, granted, received: at });
  }
  // A process that exits loses its last steps, but a response proves that the request has arrived.
  for (const { from, to, what, term, granted, sent, received } of found.filter(({ what }) => what in REQUEST_OF)) {
    // A rejection carries the voter's term instead of the request's.
    const request = found.findLast((m) => m.from === to && m.to === from && m.what === REQUEST_OF[what] && (m.term === term || !granted) && m.sent <= (received ?? sent));
    if (request) request.isAnswered = true;
  }
  return found;
}

const CAUSE_TEXT = {
  "timeout": "its election timer expired",
  "lost connection": "the leader appears to be dead",
  "leadership transfer": "the leader is transferring leadership to it",
  "bootstrap": "the cluster is new",
  "only voter": "it is the only voter",
};
const STEP_TEXT = {
  "last heard": (s) => `Node ${nameOf(s.node)} hears nothing from a leader after this moment.`,
  "started": (s) => `Node ${nameOf(s.node)} starts. It does not know how long the cluster has had no leader.`,
  "detected": (s) => `Node ${nameOf(s.node)} ${s.is_since_start ? "has found no leader" : "suspects that the leader has failed"}: its election timer expired after ${s.waited.toFixed(1)} ms.`,
  "link lost": (s) => `Node ${nameOf(s.node)} has lost its connection to node ${nameOf(s.member)}.`,
  "presumed dead": (s) => `Node ${nameOf(s.node)} presumes that node ${nameOf(s.member)} is dead: it cannot reconnect to that process.`,
  "pre-vote asked": (s) => `Node ${nameOf(s.from)} asks node ${nameOf(s.to)} for a pre-vote: would you vote for me?`,
  "pre-vote answered": (s) => `Node ${nameOf(s.from)} ${s.granted ? "grants" : "rejects"} the pre-vote.`,
  "vote asked": (s) => `Node ${nameOf(s.from)} asks node ${nameOf(s.to)} for its vote.`,
  "vote answered": (s) => s.granted ? `Node ${nameOf(s.from)} votes for node ${nameOf(s.to)}. The vote is saved to disk.` : `Node ${nameOf(s.from)} does not vote for node ${nameOf(s.to)}.`,
  "election started": (s) => `Node ${nameOf(s.node)} starts an election for term ${s.term} because ${CAUSE_TEXT[s.cause]}.`,
  "elected": (s) => `Node ${nameOf(s.node)} wins a majority and leads term ${s.term}.`,
  "first commit": (s) => `Node ${nameOf(s.node)} commits its first entry and starts serving clients.`,
  "new leader": (s) => `Node ${nameOf(s.node)} follows node ${nameOf(s.member)}.`,
  "stepping down": (s) => `Node ${nameOf(s.node)} steps down.`,
};

// Returns the steps that precede the messages of a failover. The winner reports their times with its
// first commit, counted as in its log: from its last contact with the old leader, or else from its start.
function detection(served) {
  if (!served?.timeline_ms || ["bootstrap", "only voter"].includes(served.cause)) return [];
  const { noticed: waited, committed, is_since_start } = served.timeline_ms, { node } = served;
  // Start 2 µs early, so that rounding cannot sort these steps after the messages of the same turn.
  const at = served.at - committed - .002;
  const detected = served.cause === "timeout" ? [{ what: "detected", node, at: at + waited, waited, is_since_start }] : [];
  return [{ what: is_since_start ? "started" : "last heard", node, at }, ...detected];
}

function describeElection(group) {
  const error = align(group);
  // A follower learns of the leader only after the election, even if clock skew suggests otherwise.
  const won = group.findLast(({ what }) => what === "elected");
  for (const step of group) if (won && step.what === "new leader" && step.term === won.term) step.at = Math.max(step.at, won.at + .001);
  const exchanged = messages(group).map((m) => ({ ...m, at: m.sent ?? m.received }));
  const served = group.find(({ what, term }) => what === "first commit" && term === won?.term), earlier = detection(served);
  const rows = [...earlier, ...group.filter(({ what }) => !MESSAGES.includes(what)), ...exchanged].sort((a, b) => a.at - b.at);
  const begin = rows[0].at;
  const started = rows.find(({ what, term }) => what === "election started" && term === won?.term);
  const took = served ? `, ${(earlier.length ? served.timeline_ms.committed : served.at - begin).toFixed(1)} ms` : "";
  const since = earlier[0]?.what === "started" ? " after its start" : "";
  const title = won ? `Term ${won.term}: node ${nameOf(won.node)}${took}${since}` : "No winner";
  return { key: won ? `term ${won.term}` : `at ${Math.round(group[0].at_us / 1e6)}`, title, rows, begin, error, cause: started?.cause };
}

// Returns whether a node's steps reach back to the time `at`. Those from before a restart may be gone.
const reachesBack = (feed, at) => Boolean(feed?.state) && [...feed.steps.values()].some(({ at_us }) => at_us / 1000 + feed.offset <= at);
// A message was lost if its recipient would have reported it, but has neither done that nor responded.
const isLost = (row) => Boolean(row.from) && !row.received && !row.isAnswered && reachesBack(feeds.get(row.to), row.sent);
const laneWidth = () => innerWidth > 900 ? 40 : 30;
function drawStep(row, begin) {
  const ids = members.map(({ id }) => id), x = (id) => 14 + laneWidth() * Math.max(0, ids.indexOf(id));
  const lanes = ids.map((id) => svg("line", { x1: x(id), x2: x(id), y1: 0, y2: "100%", class: "lane" }));
  const marks = [];
  if (row.from) {
    const [a, b] = [x(row.from), x(row.to)], side = Math.sign(b - a), no = isLost(row) ? " lost" : row.granted === false ? " no" : "";
    marks.push(svg("line", { x1: a, x2: b - 7 * side, y1: "50%", y2: "50%", class: `arrow${no}` }),
      svg("svg", { x: b, y: "50%", width: 1, height: 1, overflow: "visible" }, svg("path", { d: `M0 0L${-9 * side} -5V5Z`, class: `head${no}` })));
  } else {
    marks.push(svg("circle", { cx: x(row.node), cy: "50%", r: 5.5, class: ["elected", "first commit"].includes(row.what) ? "dot won" : "dot" }));
  }
  return html("div", { class: "step" }, html("time", {}, `${(row.at - begin).toFixed(row.at - begin < 9.995 ? 2 : 1)} ms`), html("div", {}, svg("svg", {}, lanes, marks)), html("span", {}, STEP_TEXT[row.what](row) + (isLost(row) ? " The message does not arrive in time." : "")));
}

let drawn = "";
function drawElections() {
  if (playing) return;
  const all = elections(), election = all.find(({ key }) => key === chosen) ?? all[0];
  const mark = JSON.stringify([members.length, laneWidth(), election?.key, all.map(({ title, rows }) => [title, rows.length])]);
  if (mark === drawn) return;
  drawn = mark;
  if (!election) {
    fill(byId("steps"));
    fill(byId("accuracy"));
    return fill(byId("choice"), "No election is known. Kill the leader to see one.");
  }
  const pick = ({ key, title }) => {
    const button = html("button", { "aria-pressed": key === election.key }, title);
    button.onclick = () => { chosen = key === all[0].key ? null : key; isDirty = true; };
    return button;
  };
  const play = html("button", { class: "play" }, "▶ Play, 1,000 times slower");
  play.onclick = () => playing ? stop() : start(election, play);
  fill(byId("choice"), play, all.map(pick));
  byId("steps").style.setProperty("--lanes", `${laneWidth() * (members.length - 1) + 28}px`);
  const head = html("div", { class: "step" }, html("time"), html("div", {}, svg("svg", {}, members.map(({ id }, place) => svg("text", { x: 14 + laneWidth() * place, y: 20, ...fit(nameOf(id), 7.5, laneWidth() - 6) }, nameOf(id))))), html("span"));
  fill(byId("steps"), head, election.rows.slice(0, 80).map((row) => drawStep(row, election.begin)));
  byId("accuracy").textContent = election.error ? `Times on different nodes may be off by up to ${millis(election.error)} ms.` : "";
}

function start({ rows }, button) {
  const shown = [...byId("steps").children].slice(1);
  shown.forEach((step) => step.classList.add("later"));
  button.textContent = "■ Stop";
  const show = (place) => {
    shown[place - 1]?.classList.remove("current");
    if (place >= shown.length) return stop();
    shown[place].classList.remove("later");
    shown[place].classList.add("current");
    shown[place].scrollIntoView({ block: "nearest" });
    // Limit each pause in the replay to two seconds.
    const pause = place + 1 < rows.length ? Math.min(2000, (rows[place + 1].at - rows[place].at) * 1000) : 1500;
    playing = setTimeout(show, Math.max(250, pause), place + 1);
  };
  show(0);
}
function stop() { clearTimeout(playing); playing = 0; drawn = ""; isDirty = true; }

let drawnAt = 0;
function draw() {
  requestAnimationFrame(draw);
  const isTimed = fresh().some((state) => state.deadline_us);
  if (!isDirty && !isTimed && clock() - drawnAt < 500) return;
  const wasDirty = isDirty || clock() - drawnAt >= 500;
  isDirty = false;
  drawRing();
  if (!wasDirty) return;
  drawnAt = clock();
  const [severity, sentence] = overview();
  if (byId("sentence").textContent !== sentence) byId("sentence").textContent = sentence;
  byId("sentence").className = severity;
  drawWarnings(); drawLogs(); drawMetrics(); drawQuota(); drawLimits(); drawElections(); drawLoop();
}

function startView() {
  byId("origin").textContent = isViaClient ? "This page receives updates from every node through `kv_client view`, and stops when that command exits."
    : isProxied ? `This page receives updates from every node through the proxy at ${location.host}.`
    : `This page was served by ${location.host}. It connects to every node directly, so it keeps working if that node fails.`;
  Stream.follow(HOME_URL);
  requestAnimationFrame(draw);
}
// The demo's playground appends a script that replaces this handler.
window.onload = startView;
