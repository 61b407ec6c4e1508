
// Receives the demo's snapshots, and keeps them as moments that can be drawn again.
//
// A moment is a snapshot together with `nodes`, in the form that the live view's `drawRing` takes.

// About five minutes. Consecutive moments share most of their data.
const MAX_MOMENTS = 8000;
const moments = [];
// The latest moment. Unlike the last one in `moments`, it also changes during a pause.
let present = null;
// The command of each entry, by "index term". The first entry is never sent in an AppendEntries.
const commands = new Map();
const commandOf = (index, term) => index === 1 ? "config" : commands.get(`${index} ${term}`) ?? "?";

// The turns of all nodes since the scene's last step or request, among which a caption finds its own.
const MAX_RECENT_TURNS = 5000;
const recentTurns = [];

// The messages and timers that are no part of Raft, such as those that compare checksums.
const HOUSEKEEPING = / (DigestReport|LineageReport|PeerStatus|Introduction|LinkProbe) |^the (?!Raft ).* timer fired/;

// Returns a list with `turn`, less its housekeeping. The list is empty if the turn did nothing else.
function withoutHousekeeping(turn) {
  const steps = turn.steps.map(([name, micros, activities]) =>
    [name, micros, activities.filter((activity) => !HOUSEKEEPING.test(activity))]);
  // The first step is the poll, which only says why the loop woke up.
  const first = steps.slice(1).flatMap(([, , activities]) => activities)[0];
  const summary = HOUSEKEEPING.test(turn.summary) ? first : turn.summary;
  return first ? [{ ...turn, steps, summary }] : [];
}

// Returns a function that finds the latest recent turn of the nodes `ids` that has an activity that
// matches `pattern`, and none that matches `unless`. It returns nothing while there is no such turn,
// and afterwards always the same turn, with its node.
function turnOf(ids, pattern, unless = null) {
  const has = ({ steps }, wanted) =>
    steps.some(([, , activities]) => activities.some((text) => wanted?.test(text)));
  const matches = ({ node, turn }) => ids.includes(node) && has(turn, pattern) && !has(turn, unless);
  let found;
  return () => found ??= recentTurns.findLast(matches);
}

// The votes of all terms so far. The list is replaced when it grows, because moments share it.
let votes = [];

// A node reports only the vote of its current term, and one snapshot can span several terms.
function noteVote({ node: voter, term, voted_for: candidate }) {
  const isKnown = votes.some((vote) => vote.term === term && vote.voter === voter);
  if (candidate && !isKnown) votes = [...votes, { term, voter, candidate }];
}

// The demo relays the events of all nodes, so this feed has no stream.
class RelayedFeed extends Feed {
  isDead = false;
  // The last state of the node's previous process. Its log is still on disk.
  earlierState = undefined;
  // A node that is paused or frozen sends nothing, but its last state still holds.
  get isFresh() { return Boolean(this.state) && !this.isDead; }
  onReport({ name, id, data }) {
    this.isDead = false;
    if (name === "state") {
      const report = JSON.parse(data), turns = (report.turns ?? []).flatMap(withoutHousekeeping);
      this.onState({ ...report, turns });
      noteVote(this.state);
      recentTurns.push(...turns.map((turn) => ({ node: this.state.node, turn })));
      recentTurns.splice(0, recentTurns.length - MAX_RECENT_TURNS);
    }
    if (name === "step") this.steps.set(id, JSON.parse(data));
  }
}

function updateFeeds({ cluster, conditions, reports }) {
  if (cluster !== present?.cluster) {
    feeds.clear();
    members = [];
    moments.length = 0;
    commands.clear();
    votes = [];
    drawnData.clear();
    recentTurns.length = 0;
    returnToPresent();
    loop.held = null;
  }
  conditions.forEach((condition, place) => {
    const feed = feeds.get(place + 1), hasRestarted = feed?.isDead && condition !== "dead";
    if (!feed || hasRestarted) {
      const earlierState = feed?.state ?? feed?.earlierState;
      feeds.set(place + 1, Object.assign(new RelayedFeed(), { earlierState }));
    }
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
    const now_us = (is_paused && present?.nodes[place]?.now_us) || (clock() - feed.offset) * 1000;
    const { state = feed.earlierState, turns } = feed, sample = feed.isDead ? null : feed.loop;
    return { id, name: String(id), votes: true, state, turns, sample, now_us, absence, timer };
  });
}

// Returns the nodes that have voted for `candidate` in `term`.
const votersOf = ({ votes }, candidate, term) => votes
  .filter((vote) => vote.term === term && vote.candidate === candidate)
  .map(({ voter }) => voter).sort();

const pausedSocketOf = ({ sample }) => sample?.sockets.find(({ paused }) => paused);

// Returns a text that differs between two moments if more than a position or a timer has changed.
function outlineOf({ nodes, network, requests, votes, downloader }) {
  const states = nodes.map(({ state, absence }) =>
    [absence, state?.role, state?.term, state?.last, state?.commit]);
  const pauses = nodes.map((node) => pausedSocketOf(node)?.slot);
  return JSON.stringify([states, pauses, network.cuts, requests, votes, downloader?.is_reading]);
}

function record(snapshot) {
  updateFeeds(snapshot);
  const { cluster, is_paused, network, requests, downloader } = snapshot, nodes = nodesOf(snapshot);
  for (const [index, term, command] of snapshot.commands) commands.set(`${index} ${term}`, command);
  present = { cluster, changes: snapshot.changes, is_paused, network, requests, downloader, nodes, votes };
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
