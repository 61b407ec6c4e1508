//! Step 2 of `docs/learning/small-node.md`: a follower's election timer. Each line on standard
//! input is a heartbeat, which restarts the timer.

use std::io::{self, Read};

use kvstore_core::time::{Clock, Duration};
use kvstore_core::timer_wheel::TimerWheel;
use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};

const ELECTION_TIMEOUT: Duration = Duration::from_secs(2);

fn main() -> io::Result<()> {
    let mut poll = Poll::new()?;
    poll.registry().register(&mut SourceFd(&0), Token(0), Interest::READABLE)?;
    let mut events = Events::with_capacity(1);
    let clock = Clock::start();

    // ANCHOR: loop
    let mut timers = TimerWheel::new(clock.now());
    let election = timers.insert(clock.now() + ELECTION_TIMEOUT, "election timeout");
    let mut fired = Vec::new();
    let mut turns = 0;
    while fired.is_empty() {
        let timeout = timers.next_wake().map(|wake| wake.since(clock.now()));
        poll.poll(&mut events, timeout)?;
        if !events.is_empty() && io::stdin().read(&mut [0; 1024])? > 0 {
            println!("heartbeat");
            timers.reschedule(election, clock.now() + ELECTION_TIMEOUT);
        }
        timers.advance(clock.now(), &mut fired);
        turns += 1;
    }
    // ANCHOR_END: loop
    let (_, name) = fired[0];
    println!("{name} after {turns} turns");
    Ok(())
}
