
// Draws the frames of the README's animation. The script `record` appends this to the live view.

window.onload = null;
const REPLAY_STYLE = `
  main { grid-template-columns: 2fr 3fr; }
  main > #nodes, main > #elections { grid-column: auto; }
  header { display: flex; justify-content: space-between; align-items: baseline; }
  #clock { font-size: 16px; color: var(--soft); }
  #clock b { font-size: 28px; color: var(--text); font-variant-numeric: tabular-nums; }
  #nodes { display: flex; align-items: center; }
  .step { grid-template-columns: 56px 108px minmax(0, 1fr); min-height: 24px; font-size: 13px; transition: none; }
  main > :not(header, #nodes, #elections), #nodes > :not(#ring), #elections > :not(#steps) { display: none; }
`;
let replay = null;

// Lays out the page for a failover, and returns the time of its last frame in ms since the kill.
function prepareReplay({ before, steps, took }) {
  members = before.members;
  // A winner records its victory at the end of that turn, so a follower could appear to know first.
  const events = steps.filter(({ what }) => ![...MESSAGES, "snapshot", "new leader"].includes(what));
  const exchanged = messages(steps).filter(({ sent, received }) => sent && received);
  const rows = [...events, ...exchanged.map((message) => ({ ...message, at: message.sent }))]
    .filter(({ at }) => at <= took).sort((a, b) => a.at - b.at);
  replay = { before, rows, took };
  document.body.append(html("style", {}, REPLAY_STYLE));
  byId("warnings").replaceWith(html("div", { id: "clock" }));
  const lanes = members.map(({ name }, place) => svg("text", { x: 14 + laneWidth() * place, y: 16 }, name));
  const head = html("div", { class: "step" }, html("time"), html("div", {}, svg("svg", {}, lanes)));
  fill(byId("steps"), head, rows.map((row) => drawStep(row, 0)));
  drawReplay(took);
  return took;
}

// Returns a node as `drawRing` takes it, at the time `now` and after the steps in `past`.
function nodeAt({ id, name }, now, past) {
  const { leader, term } = replay.before;
  const state = { cluster: true, role: id === leader ? "leader" : "follower", term };
  for (const { what, term, node, from, granted } of past) {
    if ((node ?? from) !== id) continue;
    if (what === "pre-vote asked") state.role = "pre-candidate";
    if (what === "election started") Object.assign(state, { role: "candidate", term });
    if (what === "elected") state.role = "leader";
    if (what === "vote answered" && granted) Object.assign(state, { role: "follower", term });
  }
  return { id, name, votes: true, state, absence: id === leader && now >= 0 ? "killed" : null };
}

// Draws the moment `now`, in ms since the kill. A negative time shows the cluster before it.
function drawReplay(now) {
  const { before, rows, took } = replay, past = rows.filter(({ at }) => at <= now);
  const nodes = members.map((member) => nodeAt(member, now, past));
  drawRing(nodes, (...ends) => now < 0 || !ends.includes(before.leader));
  const centres = ringCentres(nodes.length), radius = nodeRadius(nodes.length);
  for (const { from, to, sent, received } of past.filter(({ received }) => received > now)) {
    const [a, b] = [centres[from - 1], centres[to - 1]], edge = radius / Math.hypot(b.x - a.x, b.y - a.y);
    const share = edge + (1 - 2 * edge) * (now - sent) / (received - sent);
    byId("ring").append(svg("circle", { cx: a.x + (b.x - a.x) * share, cy: a.y + (b.y - a.y) * share, r: 7, class: "head" }));
  }
  [...byId("steps").children].slice(1).forEach((step, place) => step.classList.toggle("later", place >= past.length));
  const winner = past.find(({ what }) => what === "first commit");
  const [look, sentence] = now < 0 ? ["good", `Node ${before.leader} leads term ${before.term}.`]
    : now < took ? ["warn", `Node ${before.leader} has been killed.`] : ["good", `Node ${winner.node} leads, and serves clients.`];
  fill(byId("sentence"), sentence).className = look;
  fill(byId("clock"), "real time since the kill: ", html("b", {}, now < 0 ? "–" : `${now.toFixed(1)} ms`));
}
