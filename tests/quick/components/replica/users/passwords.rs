//! The checks of passwords, and the pauses after wrong ones.

use super::*;

#[test]
fn wrong_password_delays_only_the_logins_of_its_host() {
    let mut world = closed();
    assert_eq!(call(&mut world, 0, login_from(1, 1, "guess")), failed(WrongPassword));
    world.ask(0, 1, login_from(1, 2, APP));
    assert_eq!(call(&mut world, 0, login_from(2, 1, APP)), written(false));
    assert_eq!(call(&mut world, 0, login("unknown", "", "new")), failed(WrongPassword));
    world.pass(249);
    assert_eq!(body_of(&mut world, 1), None);
    world.pass(1);
    assert_eq!(body_of(&mut world, 1), Some(written(false)));
}

#[test]
fn clients_that_retry_an_old_password_delay_no_login_from_their_host() {
    let mut world = closed();
    for name in [APP, "deleted"] {
        assert_eq!(call(&mut world, 0, login_of(name, 1, 0, "old")), failed(WrongPassword));
        world.pass(250);
        for connection in 0..20 {
            let retry = login_of(name, 1, connection, "old");
            assert_eq!(call(&mut world, 0, retry), failed(WrongPassword));
        }
    }
    for name in [ROOT, APP] {
        assert_eq!(call(&mut world, 0, login_of(name, 1, 0, name)), written(false));
    }
    // A password that was wrong can be set, and is then accepted.
    let password = Secret::new("old");
    let request = as_root(RequestBody::HashPassword { name: APP.into(), password, salt: 1 });
    assert_matches!(call(&mut world, 0, request), ResponseBody::Users(UserReport::Hash(_)));
    commit(&mut world, changing(UserChange::SetPassword(APP.into(), hash("old"))));
    assert_eq!(call(&mut world, 0, login_from(1, 0, "old")), written(false));
}

#[test]
fn each_new_guess_takes_a_pause_and_lets_other_users_and_connections_go_first() {
    // Each case gives the user and the connection of a guess, by its number.
    let cases: [fn(u64) -> (String, u64); 4] = [
        |number| (APP.into(), number),
        |_| (APP.into(), 0),
        |_| (ROOT.into(), 1),
        |number| (format!("unknown-{number}"), 1),
    ];
    for guess in cases {
        let mut world = closed();
        for number in 1..=20 {
            let (name, connection) = guess(number);
            world.ask(0, number, login_of(&name, 1, connection, &format!("guess-{number}")));
        }
        world.ask(0, 21, login_of(ROOT, 1, 0, ROOT));
        world.settle();
        world.pass(250);
        assert_eq!(body_of(&mut world, 21), Some(written(false)));
        world.pass(250);
        assert_eq!((1..=20).filter_map(|id| body_of(&mut world, id)).count(), 3);
    }
}

#[test]
fn waiting_logins_are_limited_and_do_not_delay_callers_with_tokens() {
    let mut world = closed();
    // The check of this password does not finish, so all later logins wait.
    world.free[0].set_stalled(true);
    world.ask(0, 1, login_from(99, 1, "guess"));
    world.settle();
    let flood = |world: &mut World, name: &str, host, connection| {
        for _ in 0..256 {
            let now = world.now;
            let body = login_of(name, host, connection, "guess");
            let request = Request { id: 2, time_left_ms: 5_000, options: Default::default(), body };
            world.node(0).on_request(now, ClientConnection(1), request);
        }
        world.settle();
        let responses = std::mem::take(&mut world.network.responses);
        256 - responses.len()
    };
    let accepted = [(APP, 1), (APP, 2), (ROOT, 1), (ROOT, 3), ("other", 4)]
        .map(|(name, connection)| flood(&mut world, name, 1, connection));
    assert_eq!(accepted, [225, 14, 1, 14, 1], "users and connections share a host's limit");
    let of_other_hosts: usize = (2..30).map(|host| flood(&mut world, APP, host, 1)).sum();
    assert_eq!(accepted.iter().sum::<usize>() + of_other_hosts, 4_096);
    assert!(is_busy(&call(&mut world, 0, login_from(50, 0, APP))));
    assert_eq!(body_of(&mut world, 1), None);
    assert_eq!(
        call(&mut world, 0, with_token(APP, ephemeral_put(1, "app/k", "v"))),
        written(false)
    );

    world.node(0).on_client_gone(ClientConnection(1));
    world.free[0].set_stalled(false);
    world.settle();
    assert_eq!(call(&mut world, 0, login_from(1, 0, APP)), written(false));
}

#[test]
fn password_that_has_matched_needs_no_further_check_but_an_unknown_user_does() {
    let mut world = closed();
    world.free[0].set_stalled(true);
    assert_eq!(call(&mut world, 0, login(APP, APP, "second")), written(false));
    world.ask(0, 1, login("unknown", APP, "third"));
    assert_eq!(body_of(&mut world, 1), None);
}
