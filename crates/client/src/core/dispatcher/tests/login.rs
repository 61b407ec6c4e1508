//! Tests of the timing of logins.

use kvstore_protocol::client::users::{AuthError, Secret};

use super::*;

impl Script {
    fn with_user() -> Self {
        let mut script = Self::new(&[A]);
        script.dispatcher.set_user("alice".into(), Secret::new("password"), [0; 32]);
        script
    }

    /// Makes a read with a timeout of 50 ms, which the node rejects for lack of a user. Returns
    /// whether the dispatcher sends a login immediately.
    fn short_read_starts_a_login(&mut self) -> bool {
        let body = RequestBody::Get { key: Bytes::from_static(b"k"), stale: false };
        self.dispatcher.begin(self.now, self.now + Duration::from_millis(50), body);
        if self.pull().contains("dial") {
            self.server_hello_of(A, &[A]);
            self.pull();
        }
        self.rejected(A, AuthError::NoUser.into());
        self.pull();
        matches!(self.sent[A], Some(Request { body: RequestBody::LogIn { .. }, .. }))
    }

    /// Advances the clock by `millis`, while node `a` responds only to status requests.
    fn respond_to_checks_for(&mut self, millis: u64) {
        for _ in 0..millis / 100 {
            self.advance(100);
            if self.pull().contains("ask a") {
                assert_eq!(self.sent[A].as_ref().unwrap().body, RequestBody::Status);
                self.rejected(A, RequestError::Busy(String::new()));
            }
        }
    }

    /// Advances the clock by `millis`, and expects that the read has failed by then.
    fn fail_read_after(&mut self, millis: u64) {
        self.advance(millis);
        assert!(self.pull().ends_with("failed"));
        self.pull();
    }
}

#[test]
fn login_outlasts_a_short_call_and_a_slow_commit() {
    let mut script = Script::with_user();
    assert!(script.short_read_starts_a_login());
    let login = script.sent[A].clone();
    script.fail_read_after(60);
    script.respond_to_checks_for(15_000);
    script.sent[A] = login;
    script.written(A, 10, false);
    script.get(false);
    script.pull();
    assert!(matches!(script.sent[A], Some(Request { body: RequestBody::AsUser { .. }, .. })));
}

#[test]
fn login_is_repeated_if_its_connection_stalls() {
    let mut script = Script::with_user();
    assert!(script.short_read_starts_a_login());
    script.fail_read_after(60);
    assert!(!script.short_read_starts_a_login());
    script.fail_read_after(1_000);
    script.advance(1_000);
    assert!(script.pull().contains("close a"));
    script.server_hello_of(A, &[A]);
    script.pull();
    assert!(matches!(script.sent[A], Some(Request { body: RequestBody::LogIn { .. }, .. })));
}

#[test]
fn login_that_times_out_does_not_end_the_pause_after_wrong_passwords() {
    let mut script = Script::with_user();
    for failures in 1..=2 {
        assert!(script.short_read_starts_a_login());
        script.rejected(A, AuthError::WrongPassword.into());
        script.fail_read_after(500 * failures);
    }
    assert!(script.short_read_starts_a_login());
    script.fail_read_after(60);
    script.respond_to_checks_for(20_000);
    // A third failure raises the pause to 1.5 s, and not to the 0.5 s of a first one.
    assert!(script.short_read_starts_a_login());
    script.rejected(A, AuthError::WrongPassword.into());
    script.fail_read_after(1_000);
    assert!(!script.short_read_starts_a_login());
}
