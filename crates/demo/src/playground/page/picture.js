
// Draws a moment: the live view's nodes and logs, and over them the cuts, votes and messages.
//
// A colour always stands for a term. Shapes, letters and words show everything else.
//
// Everything that can be selected has a target, such as "node 1", "link 1 2" or "message 17".

const MESSAGE_LETTERS = { Heartbeat: "H", AppendEntries: "A", PreVote: "P", RequestVote: "V", ReadIndex: "R" };
// Messages keep this far to their right, so that opposite directions do not overlap.
const LANE_OFFSET = 7;
const SHOWN_ENTRIES = 7, SHOWN_TERMS = 3;
// In pixels: the width that a cell of a log needs for "config", and that of the label before the cells.
const CELL_WIDTH = 45, LOG_LABEL_WIDTH = 56;

// Unlike the live view, the playground knows which nodes are dead and which links are cut.
function summarise(moment) {
  const running = moment.nodes.filter(({ absence }) => !absence), count = moment.nodes.length;
  const reach = ({ id }) =>
    running.filter((other) => other.id === id || !isCut(moment, id, other.id)).length;
  const hasMajority = (node) => reach(node) > count / 2;
  const leader = leaderOf(moment);
  if (leader) {
    const leads = `Node ${leader.id} leads term ${leader.state.term}`;
    return hasMajority(leader)
      ? ["good", `${leads} and reaches ${reach(leader)} of ${count} nodes.`]
      : ["warn", `${leads}, but cannot reach a majority.`];
  }
  const absent = moment.nodes.find(({ id, absence }) =>
    absence && running.some(({ state }) => state.leader === id));
  if (absent) {
    return ["warn", `Node ${absent.id} is ${absent.absence}, but a follower has not noticed yet.`];
  }
  return running.some(hasMajority)
    ? ["warn", "No leader: writes must wait for an election."]
    : ["bad", "No majority: the cluster cannot commit any write."];
}

function drawTarget(shape, attributes, target, selected) {
  const look = target === selected ? "target selected" : "target";
  return svg(shape, { ...attributes, class: look, "data-target": target });
}

// Returns the point at `position` (0 to 1) between the edges of two nodes, `offset` to the right.
function pointBetween(from, to, radius, position, offset) {
  const length = Math.hypot(to.x - from.x, to.y - from.y);
  const [dx, dy] = [(to.x - from.x) / length, (to.y - from.y) / length];
  const along = radius + position * (length - 2 * radius);
  return `translate(${from.x + dx * along - dy * offset} ${from.y + dy * along + dx * offset})`;
}

function drawMessage({ id, position, is_held, fields }, centres, selected) {
  const request = fields.kind.replace(/Response$/, "");
  const isResponse = fields.kind.endsWith("Response");
  const verdict = fields.vote_granted ?? fields.success;
  const letter = verdict === undefined ? MESSAGE_LETTERS[request] ?? "?" : verdict ? "✓" : "✗";
  const look = ["message", isResponse && "response", is_held && "held"];
  const [from, to] = [centres[fields.from - 1], centres[fields.to - 1]];
  const transform = pointBetween(from, to, nodeRadius(centres.length), position, LANE_OFFSET);
  return svg("g", { class: look.filter(Boolean).join(" "), style: colourOf(fields.term), transform },
    svg("circle", { r: request === "Heartbeat" ? 6.5 : 8.5, class: "body" }),
    svg("text", { y: 3.5 }, letter),
    drawTarget("circle", { r: 12 }, `message ${id}`, selected));
}

// Returns the target of a click. That of a message is larger than its dot, and may cover another dot.
function targetOfClick({ target, clientX, clientY }) {
  const dot = document.elementsFromPoint(clientX, clientY).find((shape) => shape.matches(".message .body"));
  return (dot?.parentNode.querySelector(".target") ?? target).dataset.target;
}

// The client is in the middle of the ring, from where its line to a node crosses no other node.
function drawClient({ requests, downloader }, centres, radius) {
  const middle = (axis) => centres.reduce((sum, centre) => sum + centre[axis], 0) / centres.length;
  const client = { x: middle("x"), y: middle("y") }, request = requests.at(-1);
  const box = svg("g", { class: "client", transform: `translate(${client.x} ${client.y})` },
    svg("rect", { x: -21, y: -10, width: 42, height: 20, rx: 3 }), svg("text", { y: 3.5 }, "client"));
  const node = centres[((request ?? downloader)?.node ?? 0) - 1];
  if (!node) return [box];
  // The arrow points at the node while the client waits, and back once it has a response.
  const isWaiting = !request?.result, start = 24;
  const end = Math.hypot(node.x - client.x, node.y - client.y) - radius - 11;
  const degrees = Math.atan2(node.y - client.y, node.x - client.x) * 180 / Math.PI;
  const head = isWaiting ? `M${end} 0l-9 -4v8z` : request.has_succeeded ? `M${start} 0l9 -4v8z`
    : `M${(start + end) / 2 - 4} -4l8 8m0 -8l-8 8`;
  const transform = `translate(${client.x} ${client.y}) rotate(${degrees})`;
  return [svg("g", { class: isWaiting ? "call waiting" : "call", transform },
    svg("line", { x1: start, x2: end }), svg("path", { d: head })), box];
}

// Draws a badge with the vote that a node has cast in its current term.
function drawBallot({ state }, { x, y }, radius) {
  if (!state?.voted_for) return [];
  const transform = `translate(${x} ${y + radius - 2})`;
  return svg("g", { class: "ballot", style: colourOf(state.term), transform },
    svg("rect", { x: -26, y: -8, width: 52, height: 16, rx: 8 }),
    svg("text", { y: 4 }, `vote: ${state.voted_for}`));
}

function drawOverlay(moment, selected) {
  const { nodes, network } = moment;
  const centres = ringCentres(nodes.length), radius = nodeRadius(nodes.length);
  const links = pairsOf(nodes.map(({ id }) => id)).map(([one, other]) => {
    const [{ x: x1, y: y1 }, { x: x2, y: y2 }] = [centres[one - 1], centres[other - 1]];
    const share = (radius + 11) / Math.hypot(x2 - x1, y2 - y1);
    const [dx, dy] = [(x2 - x1) * share, (y2 - y1) * share];
    const ends = { x1: x1 + dx, y1: y1 + dy, x2: x2 - dx, y2: y2 - dy };
    return drawTarget("line", ends, `link ${one} ${other}`, selected);
  });
  const crosses = network.cuts.map(([one, other]) => {
    const transform = pointBetween(centres[one - 1], centres[other - 1], radius, .5, 0);
    return svg("path", { d: "M-7 -7L7 7M-7 7L7 -7", class: "cross", transform });
  });
  const circles = centres.map(({ x, y }, place) =>
    drawTarget("circle", { cx: x, cy: y, r: radius + 9 }, `node ${place + 1}`, selected));
  const ballots = nodes.flatMap((node, place) => drawBallot(node, centres[place], radius));
  // Heartbeats and empty messages come first, so that they do not hide one that was sent at the same time.
  const isRoutine = ({ fields }) => fields.kind.startsWith("Heartbeat") || fields.entries?.length === 0;
  const messages = network.messages.toSorted((a, b) => isRoutine(b) - isRoutine(a));
  fill(byId("overlay"), links, crosses, drawClient(moment, centres, radius), ballots, circles,
    messages.map((message) => drawMessage(message, centres, selected)));
}

// Runs `draw` only if `data` has changed. That saves time, and keeps a button from being replaced
// between press and release, which would lose the click.
const drawnData = new Map();
function drawIfChanged(part, data, draw) {
  const text = JSON.stringify(data);
  if (drawnData.get(part) !== text) draw();
  drawnData.set(part, text);
}

function drawVotes(moment) {
  const terms = [...new Set(moment.votes.map(({ term }) => term))].sort((a, b) => b - a);
  const drawTally = (candidate, term) => {
    const voters = votersOf(moment, candidate, term);
    const text = `${voters.join(", ")} for node ${candidate}`;
    return voters.length ? [" · ", html("span", {}, text)] : [];
  };
  fill(byId("votes"), terms.slice(0, SHOWN_TERMS).map((term) => html("p", { style: colourOf(term) },
    html("b", {}, `Term ${term}`), moment.nodes.flatMap(({ id }) => drawTally(id, term)))));
}

function describeDownload({ node, is_connected, is_reading, requests, responses }) {
  const condition = !is_connected ? "disconnected" : is_reading ? "reading" : "not reading";
  const result = `${condition}, ${responses} of ${requests} responses`;
  return { node, title: "download", result };
}

function drawRequests({ requests, downloader }) {
  const rows = [...downloader ? [describeDownload(downloader)] : [], ...requests.toReversed()];
  fill(byId("requests"), rows.map(({ node, title, result }) =>
    html("p", {}, html("b", {}, title), ` at node ${node}: ${result ?? "waiting"}`)));
}

function drawMoment(moment, selected) {
  const { nodes, requests, downloader, votes } = moment, [severity, sentence] = summarise(moment);
  drawIfChanged("sentence", sentence, () => {
    fill(byId("sentence"), sentence).className = severity;
  });
  const isAlive = (id) => nodes[id - 1].absence !== "dead";
  drawRing(nodes, (one, other) => isAlive(one) && isAlive(other) && !isCut(moment, one, other));
  drawOverlay(moment, selected);
  const logs = nodes.map(({ state, absence }) =>
    [absence, state?.terms, state && describeLog(state), [...matchesOf(state)]]);
  const fitting = Math.floor((byId("logs").clientWidth - LOG_LABEL_WIDTH) / CELL_WIDTH);
  const columns = Math.max(1, Math.min(SHOWN_ENTRIES, fitting));
  drawIfChanged("logs", [logs, commands.size, columns], () => drawLogs(nodes, columns, commandOf));
  drawIfChanged("votes", votes, () => drawVotes(moment));
  drawIfChanged("requests", [requests, downloader], () => drawRequests(moment));
}

function addOverlay() {
  const ring = byId("ring"), stage = html("div", { id: "stage" });
  const names = Object.entries(MESSAGE_LETTERS).map(([request, letter]) => `${letter} ${request}`);
  const legend = [...names, "○ response", "colour: term"].flatMap((text) => [html("b", {}, text), " "]);
  ring.replaceWith(stage, html("p", { id: "legend" }, legend));
  stage.append(ring, svg("svg", { id: "overlay", viewBox: ring.getAttribute("viewBox") }));
}
