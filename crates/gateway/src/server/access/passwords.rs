//! Password hashes, and the order in which logins are checked.
//!
//! A worker thread runs bcrypt, which is slow on purpose. Each [*host*](host_at) has at most one login that is being
//! checked or waits for the worker, so hosts take turns, and so do the connections of each. After a wrong password, the
//! host's next login waits for [`FAILURE_PAUSE`]. Nothing is counted against a user.
//!
//! A password that has matched once is recognised without bcrypt, so that many clients can log in together. That must
//! not allow fast guessing. It therefore happens only in the host's turn. A caller that is not accepted immediately
//! knows that it guessed wrong, and may leave. Each such guess suspends the shortcut past the worker's queue for one
//! pause, however many hosts guess.

use std::collections::{BTreeMap, VecDeque};
use std::hint::black_box;
use std::io;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, ensure};
use kvstore_core::time::Instant;
use kvstore_core::types::account::Account;
use kvstore_core::worker::Worker;
use ring::digest;

use super::users::{MAX_NAME_BYTES, User, Users};
use crate::api::AuthenticateRequest;
use crate::call::CallKey;

/// The accepted costs of a hash. Each step doubles the time of a check, which is about 1 s at the highest.
const COSTS: RangeInclusive<u32> = 4..=14;
/// bcrypt ignores the rest of a longer password.
const MAX_PASSWORD_BYTES: usize = 72;
/// How long a host's logins wait after one of them has failed.
const FAILURE_PAUSE: Duration = Duration::from_millis(250);
/// The most hosts with a login in progress, and the most waiting logins of each. The transport's memory budget limits
/// the total, because each waiting login is an open call.
const MAX_WAITING: usize = 4_096;

/// A salted SHA-256 of a password. A caller cannot predict it, so the time that a comparison takes reveals nothing.
pub(super) type Digest = [u8; digest::SHA256_OUTPUT_LEN];

/// A bcrypt hash with one of the [`COSTS`].
#[derive(Clone, PartialEq, Eq)]
pub(super) struct PasswordHash {
    text: String,
    cost: u32,
}

impl PasswordHash {
    pub(super) fn parse(text: &str) -> anyhow::Result<Self> {
        // `$2x$` marks the hashes of a faulty implementation, which the crate does not reproduce.
        let parts = text.parse::<bcrypt::HashParts>().ok().filter(|_| !text.starts_with("$2x$"));
        let cost = parts
            .context("password_hash is not a bcrypt hash: create one with `htpasswd -nB -C 10 NAME`")?
            .get_cost();
        ensure!(
            COSTS.contains(&cost),
            "password_hash has the cost {cost}: use {} to {}",
            COSTS.start(),
            COSTS.end()
        );
        Ok(Self { text: text.to_owned(), cost })
    }

    pub(super) fn as_str(&self) -> &str {
        &self.text
    }
}

/// The worker's job.
struct Check {
    password: Vec<u8>,
    /// `None` if the user does not exist or has no password.
    hash: Option<PasswordHash>,
    /// The highest cost in the file. Every failure takes that long, so its time does not reveal which users exist.
    failure_cost: u32,
}

impl Check {
    fn run(self) -> bool {
        if self.hash.as_ref().is_some_and(|hash| bcrypt::verify(&self.password, &hash.text).unwrap_or(false))
        {
            return true;
        }
        for cost in self.remaining_costs() {
            black_box(bcrypt::bcrypt(cost, [0; 16], b"-"));
        }
        false
    }

    /// Returns the costs whose work, added to that of the hash, equals the work of `failure_cost`.
    fn remaining_costs(&self) -> std::ops::Range<u32> {
        match &self.hash {
            Some(hash) => hash.cost..self.failure_cost,
            None => self.failure_cost..self.failure_cost + 1,
        }
    }
}

struct Login {
    call: CallKey,
    host: Account,
    arrival: u64,
    name: String,
    password: Vec<u8>,
}

impl Login {
    fn digest(&self, user: &User) -> Option<Digest> {
        let salted = [user.entry.hash.as_ref()?.text.as_bytes(), &self.password].concat();
        digest::digest(&digest::SHA256, &salted).as_ref().try_into().ok()
    }
}

/// A login that has ended.
pub(super) struct Verdict {
    pub(super) call: CallKey,
    /// The user that the caller named, if it exists.
    pub(super) user: Option<Rc<User>>,
    pub(super) is_accepted: bool,
}

/// Returns the host to which a caller without a certificate belongs. One machine can use any loopback address, and
/// usually any address in its IPv6 /64. `address` must be canonical.
pub(super) fn host_at(address: IpAddr) -> Account {
    Account::named(&match address {
        _ if address.is_loopback() => "loopback".to_owned(),
        IpAddr::V4(address) => format!("host/{address}"),
        IpAddr::V6(address) => format!("network/{:x}", address.to_bits() >> 64),
    })
}

/// A login's position among those of its host: its round, and then the number of its arrival.
type Position = (u64, u64);

/// The logins of one host that have not had their turn. A connection's nth login is placed n rounds ahead.
///
/// Invariant: `counts` has the number of `logins` of each connection that has any.
#[derive(Default)]
struct HostQueue {
    logins: BTreeMap<Position, Login>,
    counts: BTreeMap<u64, u64>,
    /// The round of the last login that had its turn.
    round: u64,
}

impl HostQueue {
    fn insert(&mut self, login: Login) -> Position {
        let count = self.counts.entry(login.call.connection).or_default();
        *count += 1;
        let position = (self.round + *count, login.arrival);
        self.logins.insert(position, login);
        position
    }

    fn remove(&mut self, position: Position) -> Login {
        let login = self.logins.remove(&position).expect("the login is waiting");
        let count = self.counts.remove(&login.call.connection).expect("the login is counted");
        self.counts.extend((count > 1).then(|| (login.call.connection, count - 1)));
        login
    }

    fn pop_next(&mut self) -> Option<Login> {
        let position = *self.logins.first_key_value()?.0;
        self.round = position.0;
        Some(self.remove(position))
    }
}

/// Where a login waits.
enum Place {
    Waiting(Account, Position),
    /// In `unchecked`, under this key. `is_guess` says whether it has been compared with the known password.
    Unchecked {
        key: u64,
        is_guess: bool,
    },
}

/// The logins in progress.
///
/// Invariants: each host in `waiting` is also in exactly one of `ready`, `unchecked`, `running` and `paused`. `places`
/// lists exactly the logins in `waiting` and `unchecked`.
pub(super) struct Logins {
    worker: Worker<Check, bool>,
    waiting: BTreeMap<Account, HostQueue>,
    places: BTreeMap<CallKey, Place>,
    arrivals: u64,
    /// The hosts whose next login may have its turn.
    ready: VecDeque<Account>,
    /// The logins that wait for the worker, in order.
    unchecked: BTreeMap<u64, Login>,
    /// The login that the worker has, with the user whose hash it checks.
    running: Option<(Login, Option<Rc<User>>)>,
    /// The hosts whose last login has failed, with the end of their pause, earliest first.
    paused: VecDeque<(Instant, Account)>,
    /// The time until which even a known password waits for the worker to be free.
    no_shortcut_until: Instant,
}

impl Logins {
    /// Starts the worker, which calls `wake` after each check.
    pub(super) fn start(wake: impl Fn() + Send + 'static) -> io::Result<Self> {
        Ok(Self {
            worker: Worker::start("passwords", 1, Check::run, wake)?,
            waiting: BTreeMap::new(),
            places: BTreeMap::new(),
            arrivals: 0,
            ready: VecDeque::new(),
            unchecked: BTreeMap::new(),
            running: None,
            paused: VecDeque::new(),
            no_shortcut_until: Instant::ZERO,
        })
    }

    /// Queues a login. Beyond [`MAX_WAITING`], returns a call that must be rejected: this one, or the one of the same
    /// host that would wait longest.
    pub(super) fn add(
        &mut self,
        call: CallKey,
        host: Account,
        request: &AuthenticateRequest,
    ) -> Option<CallKey> {
        if !self.waiting.contains_key(&host) {
            if self.waiting.len() == MAX_WAITING {
                return Some(call);
            }
            self.ready.push_back(host);
        }
        // No user has the empty name.
        let name = if request.name.len() <= MAX_NAME_BYTES { request.name.clone() } else { String::new() };
        let password = request.password.bytes().take(MAX_PASSWORD_BYTES).collect();
        self.arrivals += 1;
        let queue = self.waiting.entry(host).or_default();
        let position = queue.insert(Login { call, host, arrival: self.arrivals, name, password });
        self.places.insert(call, Place::Waiting(host, position));
        let last = *queue.logins.last_key_value().filter(|_| queue.logins.len() > MAX_WAITING)?.0;
        let rejected = queue.remove(last).call;
        self.places.remove(&rejected);
        Some(rejected)
    }

    /// Forgets the login of `call`, unless the worker has it. If it has had its turn, it counts as failed.
    pub(super) fn cancel(&mut self, now: Instant, call: CallKey) {
        match self.places.remove(&call) {
            Some(Place::Waiting(host, position)) => {
                self.waiting.get_mut(&host).expect("the login is waiting").remove(position);
            }
            Some(Place::Unchecked { key, is_guess }) => {
                let login = self.unchecked.remove(&key).expect("the login is unchecked");
                self.paused.push_back((now + FAILURE_PAUSE, login.host));
                if is_guess {
                    self.no_shortcut_until = self.no_shortcut_until.max(now) + FAILURE_PAUSE;
                }
            }
            None => {}
        }
    }

    /// Does all that is possible at `now`, and returns the logins that have ended.
    pub(super) fn advance(&mut self, now: Instant, users: &Users) -> Vec<Verdict> {
        let mut verdicts = Vec::new();
        if let Some(is_accepted) = self.worker.next_done() {
            let (login, user) = self.running.take().expect("the worker had a check");
            if let Some(user) = user.as_ref().filter(|_| is_accepted) {
                user.known_password.set(login.digest(user));
                self.ready.push_back(login.host);
            } else {
                self.paused.push_back((now + FAILURE_PAUSE, login.host));
            }
            verdicts.push(Verdict { call: login.call, user, is_accepted });
        }
        while let Some((_, host)) = self.paused.pop_front_if(|(until, _)| *until <= now) {
            self.ready.push_back(host);
        }
        while let Some((login, has_waited)) = self.next_login() {
            self.places.remove(&login.call);
            let user = users.get(&login.name).cloned();
            let is_compared = has_waited || now >= self.no_shortcut_until;
            let known =
                user.as_ref().and_then(|user| Some((user.known_password.get()?, login.digest(user)?)));
            if is_compared && known.is_some_and(|(known, given)| known == given) {
                self.ready.push_back(login.host);
                verdicts.push(Verdict { call: login.call, user, is_accepted: true });
            } else if has_waited {
                self.start_check(login, user, users);
            } else {
                let key = self.unchecked.last_key_value().map_or(0, |(last, _)| last + 1);
                self.places.insert(login.call, Place::Unchecked { key, is_guess: is_compared });
                self.unchecked.insert(key, login);
            }
        }
        verdicts
    }

    /// Takes the next login of a ready host, or else the next for the worker if that is idle. Also returns whether
    /// the login has waited for the worker. Its password may have become known meanwhile.
    fn next_login(&mut self) -> Option<(Login, bool)> {
        while let Some(host) = self.ready.pop_front() {
            if let Some(login) = self.waiting.get_mut(&host).and_then(HostQueue::pop_next) {
                return Some((login, false));
            }
            self.waiting.remove(&host);
        }
        Some((self.unchecked.first_entry().filter(|_| self.running.is_none())?.remove(), true))
    }

    fn start_check(&mut self, login: Login, user: Option<Rc<User>>, users: &Users) {
        let highest = users.entries().filter_map(|entry| Some(entry.hash.as_ref()?.cost)).max();
        let check = Check {
            password: login.password.clone(),
            hash: user.as_ref().and_then(|user| user.entry.hash.clone()),
            failure_cost: highest.unwrap_or(*COSTS.start()),
        };
        assert!(self.worker.submit(check).is_ok(), "the worker is idle");
        self.running = Some((login, user));
    }

    /// Returns when [`advance`](Self::advance) is due if no login arrives and the worker does not finish.
    pub(super) fn next_turn(&self) -> Instant {
        self.paused.front().map_or(Instant::MAX, |(until, _)| *until)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{self, Receiver};

    use super::super::users;
    use super::*;

    /// Logins for the user `a` with the password `right`, and for `b`, which has none. Time passes only on request.
    struct Fixture {
        logins: Logins,
        users: Users,
        checked: Receiver<()>,
        checks: usize,
    }

    /// Each connection has 10,000 numbers.
    fn call(number: u64) -> CallKey {
        CallKey { connection: number / 10_000, number }
    }

    impl Fixture {
        fn new() -> Self {
            let hash = bcrypt::hash_with_salt("right", 4, [7; 16]).unwrap();
            let file = format!("user = [{{ name = 'a', password_hash = '{hash}' }}, {{ name = 'b' }}]");
            let (mut users, (wake, checked)) = (Users::default(), mpsc::channel());
            users.replace(users::parse(&file, "prod").unwrap());
            Self { logins: Logins::start(move || _ = wake.send(())).unwrap(), users, checked, checks: 0 }
        }

        /// Adds the login that [`call`] returns for `number`. Returns the number of any that is rejected.
        fn add(&mut self, number: u64, host: u64, name: &str, password: &str) -> Option<u64> {
            let request = AuthenticateRequest { name: name.to_owned(), password: password.to_owned() };
            self.logins.add(call(number), Account(host), &request).map(|call| call.number)
        }

        /// Runs until the worker is idle, `pauses` pauses after the start. Returns the numbers of the logins that have
        /// ended, and whether each was accepted.
        fn run(&mut self, pauses: u32) -> Vec<(u64, bool)> {
            let mut verdicts = Vec::new();
            loop {
                verdicts.extend(self.logins.advance(Instant::ZERO + FAILURE_PAUSE * pauses, &self.users));
                if self.logins.running.is_none() {
                    return verdicts
                        .iter()
                        .map(|verdict| (verdict.call.number, verdict.is_accepted))
                        .collect();
                }
                self.checked.recv().unwrap();
                self.checks += 1;
            }
        }
    }

    #[test]
    fn host_that_guesses_is_slowed_and_delays_no_other() {
        let mut fixture = Fixture::new();
        let queued = (0..).take_while(|number| fixture.add(*number, 1, "a", "wrong").is_none()).count();
        assert_eq!(queued, MAX_WAITING);
        fixture.add(9_000, 2, "a", "right");
        assert_eq!(fixture.run(0), [(0, false), (9_000, true)]);
        assert_eq!((fixture.run(0), fixture.run(1)), (vec![], vec![(1, false)]));
    }

    #[test]
    fn cancelling_does_not_speed_up_guesses_at_a_known_password() {
        let mut fixture = Fixture::new();
        fixture.add(0, 1, "a", "right");
        assert_eq!(fixture.run(0), [(0, true)]);
        for number in [1, 2] {
            fixture.add(number, 1, "a", "wrong");
        }
        assert!(fixture.logins.advance(Instant::ZERO, &fixture.users).is_empty());
        for number in [1, 2] {
            fixture.logins.cancel(Instant::ZERO, call(number));
        }
        fixture.add(3, 1, "a", "right");
        assert_eq!((fixture.run(0), fixture.run(1)), (vec![(1, false)], vec![(3, true)]));
        assert!(fixture.logins.waiting.is_empty() && fixture.logins.places.is_empty());
    }

    #[test]
    fn connection_that_guesses_delays_another_of_its_host_by_one_turn() {
        let mut fixture = Fixture::new();
        let rejected = (0..).find_map(|number| fixture.add(number, 1, "a", "wrong")).unwrap();
        assert_eq!(fixture.add(10_000, 1, "a", "right"), Some(rejected - 1));
        assert_eq!((fixture.run(0), fixture.run(1)), (vec![(0, false)], vec![(10_000, true), (1, false)]));
    }

    #[test]
    fn hosts_that_guess_and_leave_cost_no_checks_and_cannot_repeat_it() {
        let mut fixture = Fixture::new();
        fixture.add(0, 0, "a", "right");
        assert_eq!(fixture.run(0), [(0, true)]);
        (1..1_000).for_each(|number| _ = fixture.add(number, number, "a", "wrong"));
        assert!(fixture.logins.advance(Instant::ZERO, &fixture.users).is_empty());
        (1..1_000).for_each(|number| fixture.logins.cancel(Instant::ZERO, call(number)));
        assert_eq!(fixture.run(0), [(1, false)]);
        assert!(fixture.run(1).is_empty() && fixture.logins.waiting.is_empty());
        // The known password no longer overtakes a check.
        fixture.add(1_000, 1, "a", "wrong");
        fixture.add(1_001, 2, "a", "right");
        assert_eq!(fixture.run(1), [(1_000, false), (1_001, true)]);
    }

    #[test]
    fn loopback_and_each_ipv6_network_are_one_host() {
        let same = |one: &str, other: &str| host_at(one.parse().unwrap()) == host_at(other.parse().unwrap());
        assert!(same("127.1.2.3", "::1") && same("2001:db8::1", "2001:db8::ffff:0:0:2"));
        assert!(!same("10.0.0.1", "10.0.0.2") && !same("2001:db8::1", "2001:db8:0:1::1"));
    }

    #[test]
    fn thousand_logins_with_the_right_password_need_one_check() {
        let mut fixture = Fixture::new();
        (0..1_000).for_each(|number| _ = fixture.add(number, number % 100, "a", "right"));
        let accepted = fixture.run(0).iter().filter(|(_, is_accepted)| *is_accepted).count();
        assert_eq!((accepted, fixture.checks), (1_000, 1));
    }

    #[test]
    fn every_failure_takes_the_same_work() {
        let mut fixture = Fixture::new();
        for (number, name) in (0..).zip(["a", "b", "unknown"]) {
            fixture.add(number, number, name, "");
        }
        assert_eq!(fixture.run(0), [(0, false), (1, false), (2, false)]);
        assert_eq!(fixture.logins.paused.len(), 3);
        for own_cost in [None, Some(4), Some(9), Some(10)] {
            let hash = own_cost.map(|cost| PasswordHash { text: String::new(), cost });
            let costs = Check { password: Vec::new(), hash, failure_cost: 10 }.remaining_costs();
            assert_eq!(costs.chain(own_cost).map(|cost| 1 << cost).sum::<u32>(), 1 << 10);
        }
    }

    #[test]
    fn known_password_overtakes_a_check_and_a_failure_sets_the_next_turn() {
        let mut fixture = Fixture::new();
        fixture.add(0, 0, "a", "right");
        assert_eq!((fixture.run(0), fixture.logins.next_turn()), (vec![(0, true)], Instant::MAX));
        for (number, password) in [(1, "wrong"), (2, "wrong"), (3, "right")] {
            fixture.add(number, number, "a", password);
        }
        assert_eq!(fixture.run(1), [(3, true), (1, false), (2, false)]);
        assert_eq!(fixture.logins.next_turn(), Instant::ZERO + FAILURE_PAUSE * 2);
    }

    #[test]
    fn cancelled_logins_are_no_longer_counted_for_their_connection() {
        let mut fixture = Fixture::new();
        (0..2).for_each(|number| _ = fixture.add(number, 1, "a", "wrong"));
        for (number, left) in [(0, Some(&1)), (1, None)] {
            fixture.logins.cancel(Instant::ZERO, call(number));
            assert_eq!(fixture.logins.waiting[&Account(1)].counts.get(&0), left);
        }
    }
}
