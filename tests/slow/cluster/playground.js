// Defines the functions with which playground.rs reads and clicks the page.
const all = (selector, parent = document) => [...parent.querySelectorAll(selector)];

window.textOf = (id) => byId(id).textContent;
window.count = (selector) => all(selector).length;
window.uncommitted = () => count("#logs .entry:not(.committed)");

window.cellsOf = (row) => all(`${row} td`).map((cell) => cell.textContent);

// Returns how far the page or one of its columns can be scrolled.
window.hiddenPixels = () => Math.max(document.documentElement.scrollHeight - innerHeight,
  ...all("main > section").map((section) => section.scrollHeight - section.clientHeight));
window.isOnScreen = (id) => byId(id).getBoundingClientRect().bottom <= innerHeight;
window.cutLabels = () => all("#logs small, #sockets th, #sockets td:first-child")
  .filter((label) => label.scrollWidth > label.clientWidth);

// Returns the turn that the caption is about as the event-loop panel shows it, if it shows one.
window.subject = () => textOf("turn").includes("which the caption is about") ? textOf("turn") : "";

// Counts the nodes' reports that arrive from now on, in `reportCount`.
window.countReports = () => {
  const { onReport } = RelayedFeed.prototype;
  window.reportCount = 0;
  RelayedFeed.prototype.onReport = function (report) {
    window.reportCount += 1;
    onReport.call(this, report);
  };
};

// Returns the commands in the log of a node.
window.commandsOf = (id) =>
  all("small", all("#logs .log")[id]).map((command) => command.textContent).join(" ");

// Returns the number of the turn whose steps the event-loop panel shows.
window.shownTurn = () => Number(textOf("turn").match(/[\d,]+/)[0].replaceAll(",", ""));

// Returns the labels of the nodes in alphabetical order.
window.roles = () => all("#ring .label").map((label) => label.textContent).sort().join(" ");

// Returns the size of the largest group of nodes whose logs show the same committed entries.
window.equalLogs = () => {
  const logs = all("#logs .log:not(.indexes)")
    .map((log) => all(".committed", log).map((entry) => entry.title).join());
  return Math.max(...logs.map((log) => logs.filter((other) => other === log).length));
};

// Returns the activities of a turn as one text, in the order in which they happened.
const activitiesOf = ({ steps }) => steps.flatMap(([, , activities]) => activities).join("\n");

// A node that is starting has not reported its log yet, and a state has only the latest terms.
const mayStore = ({ state }, index, term) =>
  !state || state.last >= index && (termAt(state, index) ?? term) === term;

// Returns whether the node `id` shows a committed entry with this command.
const hasCommitted = ({ nodes }, id, command) => {
  const { state } = nodes[id - 1];
  return state.terms.some((term, place) => {
    const index = state.last - state.terms.length + 1 + place;
    return index <= state.commit && commandOf(index, term) === command;
  });
};

// Each of the next three functions yields what `moment` shows without its cause. `isNew` returns
// true the first time that it is called with a value.
function* faultsOfNodes(moment, isNew, reads) {
  const { nodes, requests, downloader } = moment, half = nodes.length / 2;
  for (const { id, state, turns } of nodes.filter(({ state }) => state)) {
    const { role, term, commit } = state;
    if (role === "leader" && votersOf(moment, id, term).length < half) {
      yield `node ${id} leads term ${term} without a majority of votes`;
    }
    // Each node writes the first entry by itself when the cluster is bootstrapped.
    const stores = (node) => commit <= 1 || mayStore(node, commit, termAt(state, commit));
    if (nodes.filter(stores).length < half) {
      yield `node ${id} has committed entry ${commit}, which no majority stores`;
    }
    const downloads = downloader?.node === id ? downloader.requests : 0;
    for (const text of turns.filter(isNew).map(activitiesOf)) {
      for (const [, times = 1] of text.matchAll(/a client's.* request(?: \((\d+) times)?/g)) {
        reads[id] = (reads[id] ?? 0) + Number(times);
      }
      // Once it has the response to its write, the downloader gets others in any turn.
      if (downloads < 2 && /write request.*responded to a client.*passed \d+ entr/s.test(text)) {
        yield `node ${id} responds to a write before it stores it`;
      }
    }
    if (reads[id] > requests.filter(({ node }) => node === id).length + downloads) {
      yield `node ${id} reads a request that is not in the client's list`;
    }
  }
}

function* faultsOfMessages({ nodes, network }, isNew) {
  for (const { fields } of network.messages.filter(({ id }) => isNew(`message ${id}`))) {
    const { kind, from, term, entries, match_index, leader_commit, commit } = fields;
    const { state, absence } = nodes[from - 1];
    // A pre-vote names the term that its sender would begin.
    const isExplained = state && (term <= state.term || kind.startsWith("PreVote"))
      && (entries?.at(-1)?.index ?? match_index ?? 0) <= state.last
      && (leader_commit ?? commit ?? 0) <= state.commit;
    // A node can be killed between a message and its next report.
    if (!isExplained && absence !== "dead") yield `${kind} is ahead of the state of node ${from}`;
  }
}

function* faultsOfResponses(moment, isNew) {
  const { nodes, requests, downloader } = moment;
  const succeeded = requests.filter(({ id, has_succeeded }) => has_succeeded && isNew(`request ${id}`));
  for (const { node, title } of succeeded) {
    const [verb, command] = title.split(" ");
    if (verb === "write" && !hasCommitted(moment, node, command)) {
      yield `${title} is acknowledged before its commit`;
    }
    if (!nodes[node - 1].turns.some((turn) => activitiesOf(turn).includes("responded"))) {
      yield `${title} has a response before the turn that sends it`;
    }
  }
  if (downloader?.responses && isNew("download") && !hasCommitted(moment, downloader.node, "big=…")) {
    yield "the downloader's write is acknowledged before its commit";
  }
}

// Returns each effect that a recorded moment shows before its cause, and each hidden request.
window.faultsOfHistory = () => {
  const seen = new Set(), reads = {};
  const isNew = (value) => !seen.has(value) && Boolean(seen.add(value));
  return [...new Set(moments.flatMap((moment) => [faultsOfNodes, faultsOfMessages, faultsOfResponses]
    .flatMap((faultsOf) => [...faultsOf(moment, isNew, reads)])))];
};

// Returns the target that a click in the middle of `target` would select.
window.targetAt = (target) => {
  const { x, y, width, height } = all(`[data-target="${target}"]`)[0].getBoundingClientRect();
  return document.elementFromPoint(x + width / 2, y + height / 2).dataset.target ?? "";
};

// The next two functions return whether they have found something to click.
window.press = (label) => {
  const button = all("button:enabled:not([hidden])").find((one) => one.textContent === label);
  button?.click();
  return Boolean(button);
};

window.pointAt = (target) => {
  const [shape] = all(`[data-target="${target}"]`);
  shape?.dispatchEvent(new PointerEvent("pointerdown", { bubbles: true }));
  return Boolean(shape);
};
