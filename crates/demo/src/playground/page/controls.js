
// Connects the buttons to the demo, and decides which moment is drawn.

// A replay advances by this many moments per snapshot.
const REPLAY_SPEED = .25;
// The place in `moments` that is shown, or null for the present.
let cursor = null, drawnCursor = null;
let isReplaying = false;
let selected = "node 1";
// The node whose event loop is shown: the one that was selected last.
let inspected = 1;
// Finds the turn that the caption is about (see `turnOf`). It is null if the caption is about no
// turn, and once the class selects a node.
let findSubject = null;

const shownMoment = () => cursor === null ? present : moments[Math.floor(cursor)];

// Sends an action once all earlier ones are done, and returns the number of the cluster.
let lastAction = Promise.resolve();
function send(action, fields = {}) {
  const post = async () => {
    const body = JSON.stringify({ action, ...fields });
    const response = await fetch("/action", { method: "POST", body });
    if (!response.ok) throw new Error(await response.text());
    return response.json();
  };
  const result = lastAction.then(post);
  const show = (text) => { byId("error").textContent = text; };
  lastAction = result.then(() => show(""), (error) => show(error.message));
  return result;
}

// Sends an action that the class has chosen. A scene could wait forever for the state that it
// expects, or act at a surprising moment, so it ends.
function intervene(action, fields) {
  if (Scene.current) leaveScene("You have changed the cluster, so the scene has ended.");
  send(action, fields);
}

// Returns the title, the fields and the buttons of a node. A button is [label, action, fields].
function describeNode({ nodes }, node) {
  const { state, absence } = nodes[node - 1];
  const request = { node, key: byId("key").value };
  const toggle = absence === "frozen" ? ["Unfreeze", "thaw"] : ["Freeze", "freeze"];
  const buttons = absence === "dead" ? [["Restart", "restart"]] : [["Kill", "kill"], toggle];
  return {
    title: `Node ${node}`,
    fields: {
      "role": roleOf(nodes[node - 1]),
      "term": state?.term,
      "last index": state?.last,
      "commit index": state?.commit,
      "applied": state?.applied,
    },
    buttons: [
      ...buttons.map((button) => [...button, { node }]),
      ["Write to it", "write", request],
      ["Read from it", "read", request],
      ["Read locally", "read locally", request],
    ],
  };
}

// Describes a link in the same form as `describeNode`.
function describeLink(moment, node, other) {
  const isDown = isCut(moment, node, other);
  return {
    title: `Link between ${node} and ${other}`,
    fields: { state: isDown ? "drops every message" : "delivers messages" },
    buttons: [isDown ? ["Heal", "heal", { node, other }] : ["Cut", "cut", { node, other }]],
  };
}

// Describes a message in the same form. It may have arrived or been dropped since it was selected,
// in which case its fields come from the history.
function describeMessage(moment, id) {
  const find = ({ network }) => network.messages.find((candidate) => candidate.id === id);
  const message = find(moment) ?? find(moments.findLast(find) ?? moment);
  if (!message) return { title: "No longer in flight", fields: {}, buttons: [] };
  const { kind, from, to, ...fields } = message.fields;
  const entries = fields.entries?.map(({ index, term }) =>
    `${index} (term ${term}, ${commandOf(index, term)})`);
  if (entries) fields.entries = entries.join(", ") || "none";
  const title = `${kind} ${from} → ${to}`;
  return find(moment)
    ? { title, fields, buttons: [["Drop", "drop", { message: id }]] }
    : { title: `${title} (gone)`, fields, buttons: [] };
}

function describeTarget(moment, target) {
  const [kind, ...ids] = target.split(" ");
  const describe = { node: describeNode, link: describeLink, message: describeMessage }[kind];
  return describe(moment, ...ids.map(Number));
}

// The list offers the keyboard everything that a click can select. Messages are listed only during
// a pause, because they would otherwise change it all the time.
function targetsOf({ nodes, network }) {
  const ids = nodes.map(({ id }) => id), messages = present.is_paused ? network.messages : [];
  return [
    ...ids.map((id) => `node ${id}`),
    ...pairsOf(ids).map(([one, other]) => `link ${one} ${other}`),
    ...messages.map(({ id }) => `message ${id}`),
  ];
}

function drawSelection(moment) {
  const targets = targetsOf(moment);
  // A message stays selected after it has gone, but a smaller cluster lacks some nodes and links.
  if (!targets.includes(selected) && selected.startsWith("message")) targets.push(selected);
  if (!targets.includes(selected)) selected = "node 1";
  const options = targets.map((target) => [target, describeTarget(moment, target).title]);
  drawIfChanged("choose", [options, selected], () => {
    fill(byId("choose"), options.map(([value, title]) => html("option", { value }, title)));
    byId("choose").value = selected;
  });
  const { fields, buttons } = describeTarget(moment, selected);
  drawIfChanged("fields", fields, () => fill(byId("fields"), Object.entries(fields)
    .map(([name, value]) =>
      html("div", {}, html("dt", {}, name), html("dd", {}, String(value ?? "none"))))));
  // The past cannot be changed.
  const disabled = cursor !== null;
  for (const id of ["write", "repeat", "read"]) byId(id).disabled = disabled;
  drawIfChanged("actions", [buttons, disabled], () => fill(byId("actions"),
    buttons.map(([label, ...action]) => makeButton(label, () => intervene(...action), { disabled }))));
}

// The first click of a double click can put another button in its place, such as Restart after Kill.
let lastClicked = null;
function makeButton(label, act, attributes) {
  const onclick = ({ detail: clicks }) => {
    if (clicks > 1 && label !== lastClicked) return;
    lastClicked = label;
    act();
  };
  return Object.assign(html("button", attributes, label), { onclick });
}

function drawTime(moment) {
  const { travel_percent, travel_ms } = present.network, last = moments.length - 1;
  const age = cursor === null ? null : ((moments[last].at - moment.at) / 1000).toFixed(1);
  drawIfChanged("time", [present.is_paused, isReplaying, age, travel_ms], () => {
    byId("pause").textContent = present.is_paused ? "Resume" : "Pause";
    byId("replay").setAttribute("aria-pressed", isReplaying);
    byId("moment").textContent = age === null ? "History: now" : `History: ${age} s ago`;
    byId("travel-time").textContent = `Messages take ${travel_ms} ms`;
    byId("travel").value = travel_percent;
  });
  Object.assign(byId("timeline"), { max: last, value: cursor ?? last });
}

function drawPlayground() {
  const moment = shownMoment(), subject = findSubject?.();
  if (subject && subject.node !== inspected) inspect(subject.node);
  drawSelection(moment);
  drawMoment(moment, selected);
  byId("overlay").classList.toggle("paused", present.is_paused);
  drawTime(moment);
  // A scene's rules outlive it if the page is reloaded.
  byId("leave").hidden = !Scene.current && !present.network.has_rules;
  if ([INVITATION, RULES_REMAIN].includes(byId("caption").textContent)) {
    byId("caption").textContent = present.network.has_rules ? RULES_REMAIN : INVITATION;
  }
  drawEventLoop(moment.nodes[inspected - 1] ?? moment.nodes[0], subject?.turn);
}

function drawEventLoop({ id, absence, sample, now_us, turns }, subject) {
  byId("loop-title").textContent = `Event loop of node ${id}${absence ? ` (${absence})` : ""}`;
  drawSample(sample, now_us);
  // The past shows each moment's own turn, so that stepping back follows the node's work.
  const shown = findSubject && cursor === null ? subject ?? null : undefined;
  if (isDirty || cursor !== drawnCursor) drawTurns(id, turns, shown);
  drawnCursor = cursor;
  isDirty = false;
}

// Shows the moment at `place`. The cluster is paused meanwhile, so that the class misses nothing.
function goTo(place) {
  if (!present.is_paused && cursor === null) send("pause");
  cursor = place < moments.length - 1 ? place : null;
  isReplaying &&= cursor !== null;
}

function step(direction) {
  isReplaying = false;
  goTo(nextChange(Math.floor(cursor ?? moments.length - 1), direction));
  drawPlayground();
}

// Replays from the moment that is shown or, in the present, from about five seconds ago.
function toggleReplay() {
  isReplaying = !isReplaying;
  goTo(cursor ?? Math.max(0, moments.length - 150));
}

function returnToPresent() {
  cursor = null;
  isReplaying = false;
}

function togglePause() {
  returnToPresent();
  send(present.is_paused ? "resume" : "pause");
}

// Selects a node, and shows its event loop.
function inspect(node) {
  selected = `node ${node}`;
  inspected = node;
  loop.held = null;
  isDirty = true;
}

function select(target) {
  if (target?.startsWith("node")) {
    findSubject = null;
    inspect(Number(target.split(" ")[1]));
  }
  selected = target ?? selected;
  drawPlayground();
}

// Sends a request to the leader. Without one, a running node shows how it responds.
function submit(action) {
  const node = leaderOf(present) ?? present.nodes.find(({ absence }) => !absence);
  intervene(action, { node: node?.id ?? 1, key: byId("key").value });
}

function markScene(title) {
  returnToPresent();
  inspect(1);
  for (const button of byId("scene-buttons").children) {
    button.setAttribute("aria-pressed", button.textContent === title);
  }
}

function startCluster(nodes) {
  markScene(null);
  endScene();
  send("reset", { nodes });
}

function connectControls() {
  fill(byId("scene-buttons"), SCENES.map((scene) => makeButton(scene.title, () => {
    markScene(scene.title);
    playScene(scene);
  })));
  const clicks = {
    next: () => {
      if (present.is_paused) togglePause();
      byId("next").hidden = true;
      recentTurns.length = 0;
      Scene.current.proceed();
    },
    leave: () => leaveScene(),
    pause: togglePause,
    earlier: () => step(-1),
    later: () => step(1),
    replay: toggleReplay,
    three: () => startCluster(3),
    five: () => startCluster(5),
    write: () => submit("write"),
    repeat: () => submit("repeat"),
    read: () => submit("read"),
  };
  for (const [id, onclick] of Object.entries(clicks)) byId(id).onclick = onclick;
  byId("timeline").oninput = ({ target }) => goTo(target.valueAsNumber);
  byId("travel").onchange = ({ target }) => send("travel", { percent: target.valueAsNumber });
  byId("choose").onchange = ({ target }) => select(target.value);
  // The overlay is redrawn between press and release, so it would never see a click.
  byId("overlay").onpointerdown = (event) => select(targetOfClick(event));
}

let frameRequest = 0;
function onSnapshot({ data }) {
  record(JSON.parse(data));
  if (present.cluster > Scene.current?.cluster) endScene("Another page has started a new cluster.");
  if (present.cluster === Scene.current?.cluster && present.changes > Scene.current.changes) {
    leaveScene("The cluster was changed outside this page, so the scene has ended.");
  }
  if (finishedWith && finishedWith !== situationOf(present)) endScene();
  // The scene's next request discards the recent turns, so the caption must find its turn first.
  findSubject?.();
  Scene.current?.check();
  if (isReplaying) goTo(cursor + REPLAY_SPEED);
  // A slow machine draws only the latest of several snapshots.
  cancelAnimationFrame(frameRequest);
  frameRequest = requestAnimationFrame(drawPlayground);
}

function startPlayground() {
  // The live view's other parts describe a cluster at full speed, and its warnings would only
  // report the pauses.
  const kept = "header, #nodes, #replication, #loop";
  document.querySelectorAll(`main > :not(${kept}), #warnings`).forEach((part) => part.remove());
  byId("nodes").before(byId("controls").content);
  byId("nodes").append(byId("panel"));
  byId("replication").append(byId("ballots"), byId("client"));
  document.querySelector("#replication > p").textContent = "Each entry shows its term and "
    + "command, and is filled once committed. ▲ marks a follower's match index.";
  addOverlay();
  connectControls();
  const snapshots = new EventSource("/snapshots");
  // A new connection may lead to a new demo, which counts its clusters from 1 again. The page
  // therefore starts over, as after a reload.
  snapshots.onopen = () => {
    present &&= { ...present, cluster: null };
    markScene(null);
    endScene();
  };
  snapshots.onmessage = onSnapshot;
  snapshots.onerror = () => {
    drawnData.delete("sentence");
    fill(byId("sentence"), "Cannot reach the demo. Retrying …").className = "bad";
  };
}
window.onload = startPlayground;
