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

    /// Advances the clock by `millis`, and expects that the read has failed by then.
    fn fail_read_after(&mut self, millis: u64) {
        self.advance(millis);
        assert!(self.pull().ends_with("failed"));
        self.pull();
    }
}

#[test]
fn login_outlasts_a_short_call_but_is_repeated_if_its_response_is_lost() {
    let mut script = Script::with_user();
    assert!(script.short_read_starts_a_login());
    script.fail_read_after(60);
    assert!(!script.short_read_starts_a_login());
    script.fail_read_after(2_000);
    assert!(script.short_read_starts_a_login());
}

#[test]
fn login_that_times_out_does_not_end_the_pause_after_wrong_passwords() {
    let mut script = Script::with_user();
    // Five failures raise the pause to 2.5 s.
    for _ in 0..5 {
        assert!(script.short_read_starts_a_login());
        script.rejected(A, AuthError::WrongPassword.into());
        script.fail_read_after(2_500);
    }
    assert!(script.short_read_starts_a_login());
    script.fail_read_after(2_100);
    assert!(!script.short_read_starts_a_login());
}
