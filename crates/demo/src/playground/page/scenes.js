
// The scenes of docs/internals/lecture.md.
//
// Each scene starts a new cluster, so it does not matter what was done before. A scene waits for
// states, never for a time. Where the order of events matters, rules in the network enforce it.

const allIds = () => present.nodes.map(({ id }) => id);
const othersThan = (id) => allIds().filter((other) => other !== id);
const stateNow = (id) => present.nodes[id - 1].state;
// Activities by which `turnOf` finds a turn.
const WRITE = /^read a client's write/, READ = /^read a client's get/;
const RESPONSE = /^responded to a client/, HEARTBEAT = /^sent Heartbeat to/;
const PRE_VOTE = /send PreVote |^sent PreVote /;
const VOTE = /^sent RequestVoteResponse \(granted/, ENTRIES = /^passed \d+ entr/;
const voteFor = (candidate) =>
  turnOf(allIds(), new RegExp(`${VOTE.source}\\) to node ${candidate}`));
const rule = (fate, where) => ({ fate, where });

// Returns the leader's id if the nodes `ids` all follow it and have committed its whole log.
function agreedLeader(ids) {
  const nodes = ids.map((id) => present.nodes[id - 1]), leader = leaderOf({ nodes });
  const agrees = ({ state, absence }) => !absence && state.leader === leader.id
    && state.term === leader.state.term && state.commit === leader.state.last;
  return leader && nodes.every(agrees) && leader.id;
}

// One run of a scene. Once another has replaced it, its promises never resolve, which ends it.
class Scene {
  static current = null;
  // The number of the cluster that this scene has started.
  cluster = Infinity;
  // The number of changes to that cluster that this scene has asked for.
  changes = 0;
  // Called with each snapshot.
  check = () => {};
  // Called when the button for the next step is clicked.
  proceed = () => {};

  async act(action, fields) {
    this.changes += 1;
    await send(action, fields);
    // Another scene may have started meanwhile.
    await this.until(() => true);
  }

  until(condition) {
    return new Promise((resolve) => {
      this.check = () => {
        const value = condition();
        if (!value) return;
        this.check = () => {};
        resolve(value);
      };
    });
  }

  // Each caption names its own `subject` (see `narrate`), so that no turn outlasts its caption.
  explain(text, subject) { narrate(text, null, subject); }

  ask(text, button, subject) {
    narrate(text, button, subject);
    return new Promise((resolve) => { this.proceed = resolve; });
  }

  settle(ids = allIds()) { return this.until(() => agreedLeader(ids)); }

  // Waits like `settle` for the nodes `ids` to elect a leader, and explains any split vote meanwhile.
  async elect(ids) {
    const before = Math.max(...present.votes.map(({ term }) => term));
    const votesForItself = (id, term) => votersOf(present, id, term).includes(id);
    const isSplit = (term) => term > before && ids.every((id) => votesForItself(id, term));
    return this.until(() => {
      const term = present.votes.map((vote) => vote.term).findLast(isSplit);
      if (term) {
        this.explain(`Each node became a candidate in term ${term} before the other's request arrived, `
          + "and voted for itself: a split vote. Each retries after a random timeout. A winner needs "
          + "both votes and messages are slow here, so this can happen several times.");
      }
      return agreedLeader(ids);
    });
  }

  // Sends a request for the key x, and waits until the snapshots include it.
  async submit(action, node) {
    const before = present.requests.at(-1)?.id;
    recentTurns.length = 0;
    await this.act(action, { node, key: "x" });
    await this.until(() => present.requests.at(-1)?.id !== before);
  }

  // Waits for the response to the latest request.
  response() { return this.until(() => present.requests.at(-1).result && present.requests.at(-1)); }

  // Like a real client, reads from `node` until it succeeds, and returns the response.
  async read(node, action = "read") {
    await this.submit(action, node);
    const { result, has_succeeded } = await this.response();
    return has_succeeded ? result : this.read(node, action);
  }

  // Like a real client, sends a write to the leader of the nodes `ids` until it succeeds. Returns
  // the response once all of them have committed the write.
  async write(ids, action = "write") {
    await this.submit(action, await this.settle(ids));
    const { result, has_succeeded } = await this.response();
    if (!has_succeeded) return this.write(ids, "repeat");
    await this.settle(ids);
    return result;
  }

  // Lets the leader append a write, but holds back the entry until the rules change.
  async appendAlone(leader) {
    const { last } = stateNow(leader);
    await this.act("rules", { rules: [rule("hold", { kind: "AppendEntries", from: leader })] });
    await this.submit("write", leader);
    await this.until(() => stateNow(leader).last > last);
  }

  // Cuts or heals all links of a node.
  async setLinks(action, node) {
    for (const other of othersThan(node)) await this.act(action, { node, other });
  }
}

// Each scene returns its last caption, and the subject of that caption if it has one.

async function replicate(scene) {
  await scene.ask("The leader sends heartbeats, and all three logs are equal.", "Write a key",
    turnOf(allIds(), HEARTBEAT));
  scene.explain("The leader appends the entry, and commits it once a majority has stored it.",
    turnOf([await scene.settle()], ENTRIES));
  const first = await scene.write(allIds());
  await scene.ask(`The response is "${first}". Suppose that it never reached the client.`,
    "Repeat the write", turnOf(allIds(), RESPONSE));
  scene.explain("The client sends the same write again, with the same id.", turnOf(allIds(), WRITE));
  const second = await scene.write(allIds(), "repeat");
  return [`The response is "${second}". The write was applied only once.`, turnOf(allIds(), RESPONSE)];
}

async function killLeader(scene) {
  await scene.ask("The followers are connected to the leader.", "Kill the leader");
  const old = await scene.settle();
  await scene.act("kill", { node: old });
  scene.explain("New connections to the leader are refused, so the followers presume that it is dead "
    + "and do not wait for their timers. One asks for a pre-vote, and then for a vote.",
    turnOf(othersThan(old), PRE_VOTE));
  const leader = await scene.elect(othersThan(old));
  return [`Node ${leader} has won term ${stateNow(leader).term} and committed an empty entry. `
    + "Press ◀ to go back through the election.", voteFor(leader)];
}

async function restartLeader(scene) {
  const old = await scene.settle();
  scene.explain("Setting up: the leader is killed, and its successor accepts a write.",
    turnOf(othersThan(old), WRITE));
  await scene.act("kill", { node: old });
  await scene.write(othersThan(old));
  await scene.ask(`Node ${old} has missed an election and a write.`, "Restart it");
  const catchUp = turnOf([old], ENTRIES);
  scene.explain(`Node ${old} reads its log from disk, and the leader sends it the missing entries.`,
    catchUp);
  await scene.act("restart", { node: old });
  const leader = await scene.settle();
  return [`Node ${old} has caught up, and follows node ${leader}.`, catchUp];
}

async function freezeLeader(scene) {
  await scene.ask("Each heartbeat resets the followers' election timers.", "Freeze the leader",
    turnOf(allIds(), HEARTBEAT));
  const old = await scene.settle();
  await scene.act("freeze", { node: old });
  scene.explain("The leader's connections stay open, so the followers must wait for their timers.",
    turnOf(othersThan(old), PRE_VOTE));
  const leader = await scene.elect(othersThan(old));
  await scene.ask(`Node ${leader} has won. Node ${old} does not know that yet.`, "Unfreeze it",
    voteFor(leader));
  const wakeUp = turnOf([old], /^read (RequestVote|AppendEntries|Heartbeat) from/);
  scene.explain(`Node ${old} reads the messages that have waited in its sockets.`, wakeUp);
  await scene.act("thaw", { node: old });
  await scene.settle();
  return [`Node ${old} has seen the higher term and stepped down.`, wakeUp];
}

async function cutFollower(scene) {
  await scene.ask("All three nodes are in the same term.", "Cut off a follower");
  const [follower] = othersThan(await scene.settle());
  await scene.setLinks("cut", follower);
  const preVote = turnOf([follower], PRE_VOTE);
  scene.explain(`No heartbeat reaches node ${follower}, so its election timer runs down.`, preVote);
  await scene.until(() => stateNow(follower).role === "pre-candidate");
  await scene.ask(`Node ${follower} asks for pre-votes in vain, and stays in term `
    + `${stateNow(follower).term}.`, "Heal its links", preVote);
  scene.explain("The other nodes still have a leader, so they would reject its pre-votes.");
  await scene.setLinks("heal", follower);
  const leader = await scene.settle();
  return [`Node ${follower} follows node ${leader} again, in term ${stateNow(leader).term}.`,
    turnOf([follower], /^read Heartbeat from/)];
}

async function loseMajority(scene) {
  await scene.ask("A majority of three nodes is two.", "Kill both followers");
  const survivor = await scene.settle(), [first, second] = othersThan(survivor);
  scene.explain("The leader appends a write, but its followers die before they receive it.",
    turnOf([survivor], ENTRIES));
  await scene.appendAlone(survivor);
  await scene.act("kill", { node: first });
  await scene.act("kill", { node: second });
  await scene.act("rules", { rules: [] });
  await scene.until(() => stateNow(survivor).role !== "leader");
  await scene.ask(`Node ${survivor} has stepped down, because no majority responds to it.`,
    "Restart a follower");
  const pair = [survivor, first];
  scene.explain("Two nodes can elect a leader again. The client then repeats its write.",
    turnOf(pair, VOTE));
  await scene.act("restart", { node: first });
  await scene.write(pair, "repeat");
  return ["Two of three nodes are a majority, so the write is committed, and the client gets its "
    + "response.", turnOf(pair, RESPONSE)];
}

async function overwriteEntry(scene) {
  await scene.ask("A leader may be cut off just after it has appended an entry.",
    "Write, and cut off the leader");
  const old = await scene.settle(), { last, term } = stateNow(old), index = last + 1;
  scene.explain(`Node ${old} appends entry ${index}, but its links fail before the entry arrives.`,
    turnOf([old], ENTRIES));
  await scene.appendAlone(old);
  await scene.setLinks("cut", old);
  await scene.act("rules", { rules: [] });
  const leader = await scene.elect(othersThan(old));
  await scene.ask(`Entry ${index} has term ${term} on node ${old}, where it is not committed, but `
    + `term ${termAt(stateNow(leader), index)} on the other nodes.`, "Heal the links");
  scene.explain(`Node ${leader} finds the last entry on which the two logs agree.`);
  await scene.setLinks("heal", old);
  await scene.settle();
  return [`Entry ${index} on node ${old} has been overwritten. It was never committed, `
    + "so no acknowledged write is lost.", turnOf([old], ENTRIES)];
}

// Returns the responses that a candidate has received to its vote requests in `term`.
const responsesTo = (candidate, term) => [...feeds.get(candidate).steps.values()]
  .filter((step) => step.what === "vote answered" && step.way === "in" && step.term === term);

function describeVotes(candidate, term) {
  return `${formatList(votersOf(present, candidate, term), "and")} voted for node ${candidate}`;
}

// Random timeouts make a split vote rare, so rules choose the two candidates and their voters.
async function splitVote(scene) {
  await scene.ask("Of five nodes, a candidate needs three votes. This scene drops and delays "
    + "messages so that two nodes campaign at once.", "Kill the leader");
  const old = await scene.settle(), term = stateNow(old).term + 1;
  const [one, other, ...voters] = othersThan(old), candidates = [one, other];
  const noPreVotes = rule("drop", { kind: "PreVote" });
  const holdVotes = rule("hold", { kind: "RequestVote" });
  const allTerm = (ids) => ids.every((id) => stateNow(id).term === term);
  scene.explain(`Nodes ${one} and ${other} both win a pre-vote, and vote for themselves.`,
    turnOf(candidates, /^sent RequestVote to/));

  // The voters grant both pre-votes, as long as no vote request has raised their term.
  const preVotes = candidates.flatMap((from) =>
    voters.map((to) => rule("deliver", { kind: "PreVote", from, to, term })));
  await scene.act("rules", { rules: [...preVotes, noPreVotes, holdVotes] });
  await scene.act("kill", { node: old });
  await scene.until(() => allTerm(candidates));

  const firstRequests = candidates.map((from, place) =>
    rule("deliver", { kind: "RequestVote", from, to: voters[place] }));
  await scene.act("rules", { rules: [...firstRequests, noPreVotes, holdVotes] });
  await scene.until(() => allTerm(voters));
  await scene.act("rules", { rules: [noPreVotes] });
  await scene.until(() => candidates.every((id) => responsesTo(id, term).length === 3));

  await scene.ask(`Nodes ${describeVotes(one, term)}. Nodes ${describeVotes(other, term)}. `
    + `Term ${term} has no leader. The scene still drops all new pre-votes.`, "Let them retry",
    turnOf(voters, /^sent RequestVoteResponse \(rejected/));
  scene.explain("Each node retries after a random time, so one is likely to be first.");
  await scene.act("rules", { rules: [] });
  const leader = await scene.settle(othersThan(old));
  return [`Node ${leader} has won term ${stateNow(leader).term}. The split vote only cost time.`,
    voteFor(leader)];
}

// A leader that is only cut off steps down at about the time at which its successor is elected. One
// that was also frozen wakes up afterwards, and still acts as the leader.
async function staleRead(scene) {
  scene.explain("Setting up: the client writes x=1.", turnOf(allIds(), WRITE));
  await scene.write(allIds());
  await scene.ask("All three nodes have x=1.", "Freeze and cut off the leader");
  const old = await scene.settle();
  await scene.act("freeze", { node: old });
  await scene.setLinks("cut", old);
  scene.explain("The other two nodes elect a leader, and the client writes x=2 there.",
    turnOf(othersThan(old), WRITE));
  await scene.write(othersThan(old));
  await scene.ask(`The write of x=2 is acknowledged. Node ${old} knows nothing of it.`,
    "Unfreeze it, and read x", turnOf(othersThan(old), RESPONSE));
  await scene.act("thaw", { node: old });
  const local = await scene.read(old, "read locally");
  await scene.submit("read", old);
  // The turn of the local read may be reported late. Only that turn has a response.
  scene.explain(`In the local copy of node ${old}, ${local}. Before it responds to an ordinary `
    + "read, a majority must confirm that it still leads. Its heartbeats are lost, so the "
    + "read waits.", turnOf([old], READ, RESPONSE));
  await scene.until(() => stateNow(old).role !== "leader");
  await scene.ask(`No majority has confirmed node ${old}, so it has stepped down without returning `
    + `a value. Its local copy is stale: there, ${local}.`, "Heal the links");
  scene.explain(`Node ${old} finds the new leader, and catches up.`, turnOf([old], ENTRIES));
  await scene.setLinks("heal", old);
  await scene.settle();
  const { result, has_succeeded } = await scene.response();
  const outcome = has_succeeded ? `The read has waited, and ${result}`
    : `The read has failed, so the client has repeated it, and ${await scene.read(old)}`;
  return [`${outcome}. No ordinary read returned the overwritten value.`, turnOf([old], RESPONSE)];
}

// The node closes a connection whose output makes no progress for 10 s, and `--slow` does not extend
// that. The scene therefore has two endings.
async function slowClient(scene) {
  const node = await scene.settle(), { last } = stateNow(node);
  const paused = () => pausedSocketOf(present.nodes[node - 1]);
  const isClosed = () => !present.downloader.is_connected;
  const closed = ["The socket took no output for 10 s, so the node has closed it and freed the "
    + "buffer. To see the client recover instead, play the scene again."];
  scene.explain("Setting up: a client writes a large value.", turnOf([node], WRITE));
  await scene.act("download", { node });
  await scene.until(() => present.downloader && stateNow(node).last > last);
  await scene.settle();
  await scene.ask(`A client keeps requesting a value of 32 KiB from node ${node}. It reads each `
    + "response, so the write buffer of its socket stays empty.", "Stop reading", turnOf([node], READ));
  await scene.act("stop reading");
  scene.explain("The client still sends requests. The responses first fill the kernel's buffers. "
    + "The socket is then no longer ready for a write, and the node's write buffer grows.");
  const { slot } = await scene.until(() => paused() ?? isClosed());
  if (isClosed()) return closed;
  scene.explain(`The buffer has passed 1 MiB, so node ${node} stops reading from socket #${slot}. `
    + "Another client now sends a write.", turnOf([node], WRITE));
  await scene.write(allIds());
  const pressed = scene.ask(`Reading from socket #${slot} is paused, but the other client was `
    + "served. After 10 s without progress, the node will close the socket.", "Read again",
    turnOf([node], RESPONSE));
  await Promise.race([pressed, scene.until(isClosed)]);
  scene.explain("The client reads, so the buffer drains and the node reads the waiting requests.",
    turnOf([node], READ));
  await scene.act("resume reading");
  const { requests } = present.downloader;
  await scene.until(() => isClosed() || present.downloader.responses > requests && !paused());
  if (isClosed()) return closed;
  return ["The client has caught up. Back-pressure limited the node's memory, and delayed only the "
    + "client that caused it."];
}

const SCENES = [
  { title: "1. Replicate", nodes: 3, play: replicate },
  { title: "2. Kill", nodes: 3, play: killLeader },
  { title: "3. Restart", nodes: 3, play: restartLeader },
  { title: "4. Freeze", nodes: 3, play: freezeLeader },
  { title: "5. Cut off", nodes: 3, play: cutFollower },
  { title: "6. No majority", nodes: 3, play: loseMajority },
  { title: "7. Uncommitted entry", nodes: 3, play: overwriteEntry },
  { title: "8. Split vote", nodes: 5, play: splitVote },
  { title: "9. Stale read", nodes: 3, play: staleRead },
  { title: "10. Slow client", nodes: 3, play: slowClient },
];
const INVITATION = "Choose a scene, or click a node or a link. Pause to click a message.";
const RULES_REMAIN = "An unfinished scene still drops or holds messages. Press Leave the scene.";

// Shows a caption, and the `button` for the next step if there is one. `subject` finds the turn that
// the caption is about (see `turnOf`), if there is one.
function narrate(text, button, subject = null) {
  byId("caption").textContent = text;
  byId("next").textContent = button;
  byId("next").hidden = !button;
  findSubject = subject;
  loop.held = null;
  isDirty = true;
}

// Returns a text that changes with everything that a scene's last caption can be about.
const situationOf = ({ cluster, nodes, network, requests }) => JSON.stringify([cluster, network.cuts,
  requests.at(-1)?.id, nodes.map(({ absence, state }) => [absence, state?.role, state?.term])]);
// The situation that the caption of a finished scene describes, or null if no such caption is shown.
let finishedWith = null;

function endScene(text = INVITATION, subject = null) {
  Scene.current = finishedWith = null;
  narrate(text, null, subject);
}

// Ends the scene early. Its rules would otherwise go on dropping messages.
function leaveScene(text) {
  endScene(text);
  return send("rules", { rules: [] });
}

async function playScene({ nodes, play }) {
  endScene("Starting a new cluster, which elects its first leader …");
  const scene = Scene.current = new Scene();
  try {
    scene.cluster = await send("reset", { nodes });
    await scene.until(() => present.cluster === scene.cluster);
    inspect(await scene.settle());
    // The cluster's first election is no part of the scene.
    recentTurns.length = 0;
    endScene(...await play(scene));
    finishedWith = situationOf(present);
  } catch (error) {
    if (scene === Scene.current) leaveScene(`The scene has stopped: ${error.message}`);
  }
}
