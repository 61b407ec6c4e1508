
// Receives the demo's snapshots, and keeps them as moments that can be drawn again.
//
// A moment is a snapshot together with `nodes`, in the form that the live view's `drawRing` takes.

// About five minutes. Consecutive moments share most of their data.
const MAX_MOMENTS = 8000;
const moments = [];
// The latest moment. Unlike the last one in `moments`, it also changes during a pause.
let present = null;

// The demo relays the events of all nodes, so this feed opens no connection.
class RelayedFeed extends Feed {
  isDead = false;
  open() {}
  // A node that is paused or frozen sends nothing, but its last state still holds.
  get isFresh() { return Boolean(this.state) && !this.isDead; }
  onReport({ name, id, data }) {
    this.isDead = false;
    if (name === "state") this.onState(JSON.parse(data));
    if (name === "step") this.steps.set(id, JSON.parse(data));
  }
}

function updateFeeds({ cluster, conditions, reports }) {
  if (cluster !== present?.cluster) {
    feeds.clear();
    members = [];
    moments.length = 0;
    returnToPresent();
    Object.assign(loop, { node: null, held: null });
  }
  conditions.forEach((condition, place) => {
    const feed = feeds.get(place + 1), hasRestarted = feed?.isDead && condition !== "dead";
    if (!feed || hasRestarted) feeds.set(place + 1, new RelayedFeed());
  });
  for (const report of reports) feeds.get(report.node).onReport(report);
  conditions.forEach((condition, place) => { feeds.get(place + 1).isDead = condition === "dead"; });
}

function nodesOf({ conditions, is_paused }) {
  return conditions.map((condition, place) => {
    const id = place + 1, feed = feeds.get(id);
    const absence = condition !== "running" ? condition : feed.state ? null : "starting";
    // The browser's clock keeps running during a pause, but the timer must appear to stand still.
    const timer = absence ? 0 : (is_paused && present?.nodes[place]?.timer) || timerOf(feed);
    const { state, turns } = feed;
    return { id, name: String(id), votes: true, state, turns, absence, timer };
  });
}

// Returns a text that differs between two moments if more than a position or a timer has changed.
function outlineOf({ nodes, network, writes }) {
  const states = nodes.map(({ state, absence }) =>
    [absence, state?.role, state?.term, state?.last, state?.commit]);
  return JSON.stringify([states, network.cuts, writes]);
}

function record(snapshot) {
  updateFeeds(snapshot);
  const { cluster, is_paused, network, writes } = snapshot;
  present = { cluster, is_paused, network, writes, nodes: nodesOf(snapshot) };
  if (is_paused && moments.length) return;
  // Count only the time in which the cluster ran.
  const previous = moments.at(-1), receivedAt = clock();
  const gap = Math.min(receivedAt - (previous?.receivedAt ?? receivedAt), 100);
  moments.push({ ...present, receivedAt, at: (previous?.at ?? 0) + gap });
  if (moments.length > MAX_MOMENTS) moments.shift();
}

// Returns the place of the nearest change before (-1) or after (1) the moment at `place`.
function nextChange(place, direction) {
  const isChange = (at) => outlineOf(moments[at]) !== outlineOf(moments[at - 1]);
  let at = place + direction;
  while (at > 0 && at < moments.length - 1 && !isChange(at)) at += direction;
  return Math.max(0, Math.min(moments.length - 1, at));
}

const isCut = ({ network }, one, other) =>
  network.cuts.some((ends) => ends.includes(one) && ends.includes(other));

// Returns the running leader with the highest term, if no running node has a higher one.
function leaderOf({ nodes }) {
  const running = nodes.filter(({ absence }) => !absence);
  const term = Math.max(...running.map(({ state }) => state.term));
  return running.find(({ state }) => state.role === "leader" && state.term === term);
}
